--[[
limits/lib/update_budget: changes and reads the budget of a task and its descendants.
]]
--- @import now from lib/clock
--- @import budget_field, raise_total, set_budget_field from limits/lib/budget
--- @import raise_run_total from limits/lib/run_totals
--- @import write_expiring_record from tasks/lib/expiring_record
--- @import format_record, load_record, option from tasks/lib/record

-- Keeps a task's record, and so its budget, for at least `ms`; see tasks/lib/expiring_record.
local function keep_budget(task, ms)
  set_budget_field(task, 'kept_until', now + ms)
  local left_ms = redis.call('PTTL', KEYS[1] .. 't:' .. task.id)
  if left_ms >= 0 and left_ms < ms then write_expiring_record(task, format_record(task), ms) end
end

-- Charges a run's spending to a task's budget; see limits/update_budget for the arguments and the
-- reply. If `field` is "cap", sets the budget's cap to `units` instead.
local function update_budget(id, field, units, confirmed)
  local task = load_record(id)
  if not task or not option(task, OPTION.BUDGET) then return {} end
  if field ~= '' then
    -- This script must work at maxmemory. Redis checks its memory limit only on a script's first
    -- write, so begin with a write that needs no memory.
    redis.call('PERSIST', KEYS[1] .. 'lease')
    local flags = task.flags
    if field == 'cap' then
      set_budget_field(task, 'cap', units)
    elseif field == 'keep' then
      keep_budget(task, units)
    else
      local listener_run = string.match(field, '^@(.*)')
      local increase = listener_run and raise_run_total(listener_run, id, units, confirmed)
        or raise_total(task, field, units)
      set_budget_field(task, 'spent', (budget_field(task, 'spent') or 0) + increase)
    end
    if task.flags ~= flags then
      redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task), 'KEEPTTL')
    end
  end
  local cap, spent = unpack(redis.call('HMGET', KEYS[1] .. 'budget:' .. id, 'cap', 'spent'))
  return { cap or option(task, OPTION.BUDGET), spent or '0' }
end

return { update_budget = update_budget }
