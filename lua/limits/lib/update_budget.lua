--[[
limits/lib/update_budget: changes and reads the budget of a task and its descendants.
]]
--- @import budget_field, raise_total, set_budget_field from limits/lib/budget
--- @import format_record, load_record, option from tasks/lib/record

-- Charges a run's spending to a task's budget; see limits/update_budget for the arguments and the
-- reply. If `field` is "cap", sets the budget's cap to `units` instead.
local function update_budget(id, field, units)
  local task = load_record(id)
  if not task or not option(task, OPTION.BUDGET) then return {} end
  if field ~= '' then
    -- This script must work at maxmemory. Redis checks its memory limit only on a script's first
    -- write, so begin with a write that needs no memory.
    redis.call('PERSIST', KEYS[1] .. 'lease')
    local flags = task.flags
    if field == 'cap' then
      set_budget_field(task, 'cap', units)
    else
      local spent = budget_field(task, 'spent') or 0
      set_budget_field(task, 'spent', spent + raise_total(task, field, units))
    end
    if task.flags ~= flags then
      redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task), 'KEEPTTL')
    end
  end
  local cap, spent = unpack(redis.call('HMGET', KEYS[1] .. 'budget:' .. id, 'cap', 'spent'))
  return { cap or option(task, OPTION.BUDGET), spent or '0' }
end

return { update_budget = update_budget }
