--[[
plan_tasks/drive: makes a task the driver of a plan, or requests a wake-up at the next change.

A plan's driver is the task that runs the plan, by starting each item once it is ready.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      the plan name
ARGV[2]  id        the driver's task ID
ARGV[3]  seen      to request a wake-up, the change counter from an earlier reply, otherwise "". If
                   the counter still has this value, the plan's next change wakes the driver
ARGV[4]  replaces  the ID of an earlier driver that has ended and may be replaced, or "" for none
ARGV[5]  tenant    the new driver's tenant, or ""
ARGV[6]  has_budget  1 if the new driver has a budget, else 0

Returns  {driver, changes}  the current driver's task ID and the plan's change counter (see
                            plan_tasks/lib/plan_changed). If `driver` is not `id`, another task is
                            running the plan, and nothing was changed
         {}                 the plan does not exist
]]
local key = KEYS[1] .. 'plan:' .. ARG.plan
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', key)
local plan_id, driver, changes = unpack(redis.call('HMGET', key, 'id', 'driver', 'changes'))
if not plan_id then return {} end
changes = tonumber(changes) or 0
if driver and driver ~= ARG.id and driver ~= ARG.replaces then return { driver, changes } end
if driver ~= ARG.id then
  redis.call('HSET', key, 'driver', ARG.id)
  redis.call('HSET', key, 'driver_tenant', ARG.tenant, 'driver_has_budget', ARG.has_budget)
  if ARG.tenant ~= '' then redis.call('HSET', key, 'has_tenant', 1) end
  -- Mark the plan as unfinished, so that it does not expire before the new driver has succeeded.
  -- See plans/lib/expiry.
  redis.call('HDEL', key, 'finished_at')
  redis.call('SADD', KEYS[1] .. 'plan-drivers:' .. ARG.plan, ARG.id)
end
if tonumber(ARG.seen) == changes then redis.call('HSET', key, 'sleeper', ARG.id) end
return { ARG.id, changes }
