--[[
limits/lib/step_deadlock: finds inner steps that wait for each other's concurrency permits.

An inner step runs inside a task or another step that holds a permit. While the inner step waits,
that permit stays taken, and no timeout runs. So nothing else would end such a deadlock. The record
of a waiting inner step has two more fields:

  holders       a set containing the task ID and the permits of the enclosing steps
  full_limiter  a limiter that the step needs, and whose permits are all held by others
]]
--- @import limits/lib/limit_state as limits
--- @import key, read_or_nil from limits/lib/limiter_keys
--- @import limits/lib/step_limits as steps

-- The search gives up after reading this many steps, so larger deadlocks go undetected.
local READS_MAX = 500
local TICKETS_MAX = 10 -- the maximum number of waiting steps to read per task
local deadlock = {}

local function is_full(limiter)
  local limit = limits.get(limiter)
  return limit and limit.concurrency > 0 and limits.count_held(limiter) >= limit.concurrency
end

-- Records what deadlock detection needs to know about a waiting step: which enclosing task and
-- steps hold permits (`holders`), and which limiter has no permit left for it (`full_limiter`).
-- The caller must save the step.
function deadlock.note_wait(step, request)
  if #request.holders == 0 then return end
  step.holders = {}
  step.full_limiter = nil
  for _, holder in ipairs(request.holders) do
    step.holders[holder] = true
  end
  for _, need in ipairs(request.needs) do
    if not need.is_of_holder and is_full(need.limiter) then step.full_limiter = need.limiter end
  end
end

local function holders_of(limiter)
  local holders = read_or_nil('SRANDMEMBER', key('step-permits:', limiter), READS_MAX) or {}
  for _, id in ipairs(read_or_nil('ZRANGE', key('permits:', limiter), 0, READS_MAX) or {}) do
    holders[#holders + 1] = id
  end
  return holders
end

-- Checks whether `holder`, a task or step with a permit, is blocked by a step that runs inside
-- it. If that inner step waits for a limiter with no free permits, returns the limiter and the
-- number of steps read. Otherwise returns nil.
local function awaited_by(holder)
  local waiting_key = key('waiting-steps:', string.sub(holder, -LENGTH.ID))
  for reads, ticket in ipairs(read_or_nil('HRANDFIELD', waiting_key, TICKETS_MAX) or {}) do
    local step = steps.load(ticket) or {}
    if step.full_limiter and step.holders[holder] then return step.full_limiter, reads end
  end
  return nil
end

-- Returns whether a waiting step is deadlocked: every holder of the permits that it needs is
-- waiting too, and these waits lead back to the step. The step must already be stored in Redis.
function deadlock.includes(step)
  if not step.full_limiter then return false end
  local limiters = { step.full_limiter } -- This list grows during the loop.
  local seen = { [step.full_limiter] = true }
  local reads_left = READS_MAX
  local is_cycle = false
  for _, limiter in ipairs(limiters) do
    if not is_full(limiter) then return false end
    for _, holder in ipairs(holders_of(limiter)) do
      local awaited, reads = awaited_by(holder)
      if not awaited or reads >= reads_left then return false end
      reads_left = reads_left - reads
      if step.holders[holder] then is_cycle = true end
      if not seen[awaited] then limiters[#limiters + 1] = awaited end
      seen[awaited] = true
    end
  end
  return is_cycle
end

return deadlock
