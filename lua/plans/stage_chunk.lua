--[[
plans/stage_chunk: uploads one chunk of a plan's next snapshot.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2]  id         the plan ID
ARGV[3]  base       the ID of the snapshot on which the caller's copy of the plan is based
ARGV[4]  snapshot   the id of the new snapshot
ARGV[5]  number     the chunk's index, from 0
ARGV[6]  chunk      the data, at most 256 KiB

Returns  1 on success; 0 if the plan was deleted, or already has a newer snapshot than `base`

The chunks expire a minute after the last upload, unless plans/finish_trim makes the snapshot
current.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now from lib/clock
--- @import TRIM_LEASE_MS, load_plan, whole from plans/lib/plan

local plan = load_plan(ARG.name)
local STAGED_MS = 60000
if plan.id ~= ARG.id or (plan.snapshot or '') ~= ARG.base then return 0 end
local staged = KEYS[1] .. 'plan-snapshot:' .. ARG.snapshot
redis.call('HSET', staged, ARG.number, ARG.chunk)
redis.call('PEXPIRE', staged, STAGED_MS)
if plan.trimmer == ARG.snapshot then
  redis.call('HSET', plan.key, 'trim_until', whole(now + TRIM_LEASE_MS))
end
return 1
