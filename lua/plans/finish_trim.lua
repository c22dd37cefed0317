--[[
plans/finish_trim: replaces a plan's snapshot and stream of edits with a new snapshot.

The caller must first upload the new snapshot with plans/stage_chunk.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2]  id         the plan ID
ARGV[3]  base       the ID of the snapshot on which the caller's copy of the plan is based
ARGV[4]  snapshot   the id of the new snapshot
ARGV[5]  position   the last stream position that the new snapshot contains
ARGV[6]  chunks     the number of chunks in the new snapshot
ARGV[7]  size       the new snapshot's size in bytes
ARGV[8]  conflicts  how many conflicts the caller has reported since the last snapshot

Returns  1 if the snapshot is now current; 0 if it was outdated or incomplete, and was deleted

Redis keeps the IDs of reported conflicts, so that each conflict is stored only once. If Redis has
fewer IDs than `conflicts`, a failover has lost some. The snapshot is then rejected too, because
conflicts with lost IDs would be stored a second time after the trim.
]]
--- @import now from lib/clock
--- @import CONFLICT_IDS_MAX, append_delta, last_position, load_plan from plans/lib/plan
--- @import plan_number, whole from plans/lib/plan

local plan = load_plan(ARG.name)
if plan.snapshot == ARG.snapshot then return 1 end
local staged = KEYS[1] .. 'plan-snapshot:' .. ARG.snapshot
local ids = KEYS[1] .. 'plan-conflict-ids:' .. ARG.name
if
  plan.id ~= ARG.id
  or (plan.snapshot or '') ~= ARG.base
  or last_position(plan) ~= ARG.position
  or redis.call('HLEN', staged) ~= tonumber(ARG.chunks)
  or redis.call('SCARD', ids) < math.min(tonumber(ARG.conflicts), CONFLICT_IDS_MAX)
then
  redis.call('UNLINK', staged)
  return 0
end
local old_ids = KEYS[1] .. 'plan-old-conflict-ids:' .. ARG.name
redis.call('UNLINK', plan.deltas_key, old_ids, KEYS[1] .. 'plan-snapshot:' .. ARG.base)
if redis.call('EXISTS', ids) == 1 then redis.call('RENAME', ids, old_ids) end
redis.call('PERSIST', staged)
redis.call('HDEL', plan.key, 'sealed', 'trimmer', 'trim_until', 'edits', 'bytes')
-- stylua: ignore
redis.call(
  'HSET', plan.key,
  'snapshot', ARG.snapshot,
  'size', ARG.size,
  'updated', whole(now),
  'generation', whole(plan_number(plan, 'generation') + 1)
)
-- An empty entry wakes the clients that are blocked on the stream.
append_delta(plan, ARG.position, '')
return 1
