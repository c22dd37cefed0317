--[[
plans/create: creates a plan, or updates its settings if it already exists.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2]  id         the ID to use if the plan is created. Pass "" to never create the plan
ARGV[3]  trim_after how many edits may accumulate before they are compacted into a snapshot. Pass 0
                    to leave the setting unchanged
ARGV[4]  window_ms  concurrent writes are reported as a conflict only if they were made within this
                    time of each other; 0 reports them all. Ignored for an existing plan
ARGV[5]  retention_ms  how long a finished plan is kept. Pass 0 to leave the setting unchanged
ARGV[6]  tenant     the tenant of the handler that creates the plan, or ""
ARGV[7]  job        that handler's job, or ""

Returns  the stored settings, {trim_after, window_ms, retention_ms, tenant, job}, where 0 means the
         default

A plan that was deleted is not created again with the same id.
]]
--- @once
--- @guard layout_error from lib/layout
--- @import now from lib/clock
--- @import read_only_error from lib/read_only
--- @import start_retention from plans/lib/expiry
--- @import load_plan, plan_number, whole from plans/lib/plan

local plan = load_plan(ARG.name)
if not plan.id then
  if ARG.id == '' or redis.call('EXISTS', KEYS[1] .. 'plan-deleted:' .. ARG.id) == 1 then
    return { 0, 0, 0, '', '' }
  end
  local refused = read_only_error()
  if refused then return refused end
  redis.call('ZADD', KEYS[1] .. 'plans', 0, ARG.name)
  plan.window, plan.tenant, plan.job = ARG.window_ms, ARG.tenant, ARG.job
  -- stylua: ignore
  redis.call(
    'HSET', plan.key,
    'id', ARG.id,
    'created', whole(now),
    'updated', whole(now),
    'window', plan.window,
    'tenant', plan.tenant,
    'job', plan.job
  )
end
if ARG.trim_after ~= '0' and ARG.trim_after ~= plan.trim_after then
  plan.trim_after = ARG.trim_after
  redis.call('HSET', plan.key, 'trim_after', plan.trim_after)
end
-- Opening a finished plan must work even when Redis is out of memory. Redis accepts PERSIST in that
-- state, and once a script has made one write, Redis accepts all its later writes too.
if plan.finished_at then redis.call('PERSIST', plan.key) end
if ARG.retention_ms ~= '0' and ARG.retention_ms ~= plan.retention then
  plan.retention = ARG.retention_ms
  redis.call('HSET', plan.key, 'retention', plan.retention)
end
-- Restart a finished plan's retention period, so that the plan cannot expire before the caller has
-- had time to edit it.
if plan.finished_at then start_retention(ARG.name, plan) end
return {
  plan_number(plan, 'trim_after'),
  plan_number(plan, 'window'),
  plan_number(plan, 'retention'),
  plan.tenant or '',
  plan.job or '',
}
