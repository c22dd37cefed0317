--[[
plan_runs/lib/run_cost: adds up what the run of an item and its descendants have spent.

The sum is a field of plan-runs:<plan>, see plan_runs/lib/plan_runs. A descendant on another shard
sends its part through the outbox.
]]
--- @include shards/lib/outbox
local function add_run_cost(plan, run_id, units)
  if is_on_other_shard(run_id) then
    return send_to_shard(run_id, 'run-cost', plan, run_id, units)
  end
  local key = KEYS[1] .. 'plan-runs:' .. plan
  if redis.pcall('HEXISTS', key, run_id) ~= 1 then return end
  redis.pcall('HINCRBYFLOAT', key, 'cost:' .. run_id, units)
end
