--[[
plans/begin_trim: chooses the client that compacts a plan's edits into a new snapshot.

This compaction is called a trim. The plan's stream accepts no edits until the trim has finished.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2]  id         the plan ID
ARGV[3]  base       the ID of the snapshot on which the caller's copy of the plan is based
ARGV[4]  snapshot   the id of the new snapshot

Returns  1 if the caller should write the snapshot; 0 if another client is doing or has done so

The chosen client gets a short lease, which only avoids duplicate work. Once it expires, another
client may start too, and the first to finish wins.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now from lib/clock
--- @import read_only_error from lib/read_only
--- @import TRIM_LEASE_MS, load_plan, plan_number, whole from plans/lib/plan

local plan = load_plan(ARG.name)
if plan.id ~= ARG.id or (plan.snapshot or '') ~= ARG.base then return 0 end
local left_ms = plan_number(plan, 'trim_until') - now
if plan.trimmer ~= ARG.snapshot and left_ms > 0 and left_ms <= TRIM_LEASE_MS then return 0 end
local refused = read_only_error()
if refused then return refused end
-- stylua: ignore
redis.call(
  'HSET', plan.key,
  'sealed', '1',
  'trimmer', ARG.snapshot,
  'trim_until', whole(now + TRIM_LEASE_MS)
)
return 1
