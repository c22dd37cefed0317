--[[
plan_tasks/lib/item_cost: adds up the spending of a plan item's task and that task's descendants.

The sums are fields of plan-item-tasks:<plan>, see plan_tasks/lib/item_tasks. They grow with the
bills, and so include the attempts that have crashed. A descendant on another shard reports its
spending to the plan's shard, see shards/lib/outbox.
]]
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox

-- `spender` is "<job>:<agent>". Outbox entries of releases before 0.6.0 lack it.
local function add_item_cost(plan, task_id, units, spender)
  if is_on_other_shard(task_id) then
    return send_to_shard(task_id, 'item-cost', plan, task_id, units, spender)
  end
  local key = KEYS[1] .. 'plan-item-tasks:' .. plan
  if redis.pcall('HEXISTS', key, task_id) ~= 1 then return end
  redis.pcall('HINCRBYFLOAT', key, 'cost:' .. task_id, units)
  if spender then redis.pcall('HINCRBYFLOAT', key, 'cost-in:' .. spender, units) end
end

-- Adds a cost to each plan item that a run works for. `report` is that of bill_run in
-- jobs/lib/bills, with the fields `plan_tasks` and `agent`.
local function add_run_cost(report, cost)
  for plan, task_id in string.gmatch(report.plan_tasks, '([^,@]+)@(%w+)') do
    add_item_cost(plan, task_id, string.format('%.15g', cost), report.job .. ':' .. report.agent)
  end
end

return { add_item_cost = add_item_cost, add_run_cost = add_run_cost }
