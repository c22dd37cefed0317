--[[
plan_tasks/lib/item_cost: adds up the spending of a plan item's task and that task's descendants.

The sum is a field of plan-item-tasks:<plan>, see plan_tasks/lib/item_tasks. A descendant on
another shard reports its spending to the plan's shard, see shards/lib/outbox.
]]
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox

local function add_item_cost(plan, task_id, units)
  if is_on_other_shard(task_id) then
    return send_to_shard(task_id, 'item-cost', plan, task_id, units)
  end
  local key = KEYS[1] .. 'plan-item-tasks:' .. plan
  if redis.pcall('HEXISTS', key, task_id) ~= 1 then return end
  redis.pcall('HINCRBYFLOAT', key, 'cost:' .. task_id, units)
end

return { add_item_cost = add_item_cost }
