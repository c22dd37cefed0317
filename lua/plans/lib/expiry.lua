--[[
plans/lib/expiry: decides when a plan that was run to success expires.

  HASH plan:<name>         retention    in milliseconds; missing for the default
                           finished_at  when the retention period began. An edit, the start of an
                                        item and a new driver delete this field, so the plan stays.
  ZSET plans:finished      names, scored with the time at which a worker checks the plan next
  SET plan-drivers:<name>  the tasks that have run the plan, whose parents may still need it

A driver may be on another shard, so coordq/work/worker/plan_cleanup.py checks the drivers.
]]
--- @include plans/lib/plan
local function retention_ms(plan)
  local DEFAULT_MS = 3 * 86400000
  return plan_number(plan, 'retention', DEFAULT_MS)
end

local function start_retention(name, plan)
  redis.call('HSET', plan.key, 'finished_at', whole(now))
  redis.call('ZADD', KEYS[1] .. 'plans:finished', whole(now + retention_ms(plan)), name)
end
