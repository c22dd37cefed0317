--[[
tasks/lib/keep_budgets: keeps a budget alive for the enqueued tasks that spend from it.

A task that a handler enqueues inherits the budgets of the handler's task. A budget is stored with
the task that owns it, so the owner's record must outlive the new task. This module ensures that
for enqueued tasks, and journal/lib/spawn does the same for spawned child tasks.
]]
--- @import keep_budget_owners from tasks/lib/needs
--- @import load_record from tasks/lib/record

-- Keeps the records of budget owners alive for the new tasks `ids`, which spend from those budgets.
-- Does nothing unless `spec` lists inherited budgets. The new tasks and the owners must already be
-- stored in Redis.
local function keep_budgets(spec, ids)
  if not string.find(spec, ' ' .. OPTION.INHERITED_BUDGETS .. '=', 1, true) then return end
  if string.find(spec, ' ' .. OPTION.SPAWNED_BY .. '=', 1, true) then return end
  for _, id in ipairs(ids) do
    local task = load_record(id)
    -- Skip a task whose record already has a TTL. No cleanup runs when Redis expires a record, so
    -- the task's references would keep the budget owners' records alive forever.
    if task and redis.call('PTTL', KEYS[1] .. 't:' .. id) < 0 then keep_budget_owners(task) end
  end
end

return { keep_budgets = keep_budgets }
