--[[
plans/lib/expiry: decides when a successfully finished plan expires.

  HASH plan:<name>         `retention` is the retention period in milliseconds, and is missing for
                           the default. `finished_at` is when that period began
  ZSET plans:finished      plan names, scored by when a worker next checks the plan
  SET plan-drivers:<name>  the tasks that have run the plan (its drivers)

Editing the plan, starting an item or running the plan again deletes `finished_at`, which cancels
the expiry.

An expired plan is kept while the parent task of one of its drivers still needs the plan. That check
is in coordq/work/worker/plan_cleanup.py, because a script cannot read tasks on other shards.
]]
--- @import now from lib/clock
--- @import plan_number, whole from plans/lib/plan

local function retention_ms(plan)
  local DEFAULT_MS = 3 * 86400000
  return plan_number(plan, 'retention', DEFAULT_MS)
end

local function start_retention(name, plan)
  redis.call('HSET', plan.key, 'finished_at', whole(now))
  redis.call('ZADD', KEYS[1] .. 'plans:finished', whole(now + retention_ms(plan)), name)
end

return { retention_ms = retention_ms, start_retention = start_retention }
