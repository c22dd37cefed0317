--[[
plans/delete: deletes a plan and all of its keys.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2]  id         the expected plan ID, which protects a newer plan with the same name. Pass "" to
                    delete the leftover keys of a plan that has no ID
ARGV[3]  finished_at  for an expired plan, the time that plans/take_expired returned, otherwise "".
                      If the stored time differs, the plan was used again and is not deleted

Returns  nothing

The caller must then call plans/free_results.

The plan ID is remembered for 90 days, so that a client can tell a deleted plan from one that Redis
has lost.
]]
--- @import note_plan_change from plan_tasks/lib/plan_changed
--- @import load_plan from plans/lib/plan

local plan = load_plan(ARG.name)
local REMEMBERED_S = 90 * 86400
if (plan.id or '') ~= ARG.id then return nil end
if ARG.finished_at ~= '' and ARG.finished_at ~= plan.finished_at then return nil end
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', plan.key)
note_plan_change(ARG.name)
local snapshot_key = KEYS[1] .. 'plan-snapshot:' .. (plan.snapshot or '')
redis.call('UNLINK', plan.key, plan.deltas_key, snapshot_key)
for _, kind in ipairs({
  'conflicts',
  'conflict-ids',
  'old-conflict-ids',
  'drivers',
  'events',
  'item-tasks',
  'origins',
  'starts',
  'refreshed',
}) do
  redis.call('UNLINK', KEYS[1] .. 'plan-' .. kind .. ':' .. ARG.name)
end
redis.call('ZREM', KEYS[1] .. 'plans', ARG.name)
redis.call('ZREM', KEYS[1] .. 'plans:finished', ARG.name)
-- Keep the set of the plan's tasks for plans/free_results, which deletes their results later. Store
-- the set under the plan's ID, because a new plan may reuse the name in the meantime.
local tasks_key = KEYS[1] .. 'plan-tasks:' .. ARG.name
if redis.call('TYPE', tasks_key).ok == 'set' then
  redis.call('RENAME', tasks_key, KEYS[1] .. 'plan-deleted-tasks:' .. ARG.id)
  redis.call('SADD', KEYS[1] .. 'plans:deleted', ARG.id)
else
  redis.call('UNLINK', tasks_key)
end
if ARG.id ~= '' then
  redis.call('SET', KEYS[1] .. 'plan-deleted:' .. ARG.id, '1', 'EX', REMEMBERED_S)
end
return nil
