--[[
tasks/lib/keep_budgets: keeps the budgets of a handler for the tasks that it enqueues.

For its children, tasks/lib/spawn does that.
]]
-- `ids` are new tasks with this spec. Their records, and those of the owners, must be stored.
local function keep_budgets(spec, ids)
  if not string.find(spec, ' ' .. OPTION.INHERITED_BUDGETS .. '=', 1, true) then return end
  if string.find(spec, ' ' .. OPTION.SPAWNED_BY .. '=', 1, true) then return end
  --- @include tasks/lib/needs
  --- @include tasks/lib/record
  for _, id in ipairs(ids) do
    local task = load_record(id)
    -- A record that already expires would never release them.
    if task and redis.call('PTTL', KEYS[1] .. 't:' .. id) < 0 then keep_budget_owners(task) end
  end
end
