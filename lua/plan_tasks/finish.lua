--[[
plan_tasks/finish: marks a plan as successfully finished, which starts its retention period.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      the plan name
ARGV[2]  id        the ID of the task that runs the plan (its driver)
ARGV[3]  seen      the plan's change counter at the time when the driver found all items done

Returns  1 on success, or 0 if the plan has changed or has another driver (nothing is written)
]]
--- @import start_retention from plans/lib/expiry
--- @import load_plan, plan_number from plans/lib/plan

local plan = load_plan(ARG.plan)
if plan.driver ~= ARG.id or plan_number(plan, 'changes') ~= tonumber(ARG.seen) then return 0 end
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', plan.key)
start_retention(ARG.plan, plan)
return 1
