--[[
limits/lib/step_deadlock: finds inner steps that wait for each other's concurrency slots.

While an inner step waits, its task and the steps around it keep their slots, and no timeout runs.
So nothing else would end such a circle. The record of a waiting inner step has two more fields:

  holders    a set of the id of its task, and the permits of the steps around it
  full_slot  one of its limits in which all slots are taken, by others than those
]]
local function make_step_deadlock(limits, internals, load_step)
  local key = internals.key
  local read_or_nil = internals.read_or_nil
  local READS_MAX = 500 -- a larger circle is not found
  local TICKETS_MAX = 10 -- of one task
  local deadlock = {}

  local function is_full(slot)
    local limit = limits.get(slot)
    return limit and limit.concurrency > 0 and limits.count_held(slot) >= limit.concurrency
  end

  -- Sets the two fields. The caller saves the step.
  function deadlock.note_wait(step, request)
    if #request.holders == 0 then return end
    step.holders = {}
    step.full_slot = nil
    for _, holder in ipairs(request.holders) do
      step.holders[holder] = true
    end
    for _, need in ipairs(request.needs) do
      if not need.is_of_holder and is_full(need.slot) then step.full_slot = need.slot end
    end
  end

  local function holders_of(slot)
    local holders = read_or_nil('SRANDMEMBER', key('step-slots:', slot), READS_MAX) or {}
    for _, id in ipairs(read_or_nil('ZRANGE', key('slots:', slot), 0, READS_MAX) or {}) do
      holders[#holders + 1] = id
    end
    return holders
  end

  -- Returns a full slot for which a step inside a holder waits, or nil, and how many it has read.
  local function awaited_by(holder)
    local waiting_key = key('waiting-steps:', string.sub(holder, -LENGTH.ID))
    for reads, ticket in ipairs(read_or_nil('HRANDFIELD', waiting_key, TICKETS_MAX) or {}) do
      local step = load_step(ticket) or {}
      if step.full_slot and step.holders[holder] then return step.full_slot, reads end
    end
    return nil
  end

  -- Returns whether a saved step waits for itself through others, none of which can end.
  function deadlock.includes(step)
    if not step.full_slot then return false end
    local slots = { step.full_slot } -- it grows during the loop
    local seen = { [step.full_slot] = true }
    local reads_left = READS_MAX
    local is_circle = false
    for _, slot in ipairs(slots) do
      if not is_full(slot) then return false end
      for _, holder in ipairs(holders_of(slot)) do
        local awaited, reads = awaited_by(holder)
        if not awaited or reads >= reads_left then return false end
        reads_left = reads_left - reads
        if step.holders[holder] then is_circle = true end
        if not seen[awaited] then slots[#slots + 1] = awaited end
        seen[awaited] = true
      end
    end
    return is_circle
  end

  return deadlock
end
