--[[
supervisor/forget_worker: removes a worker that an operator knows will not come back.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker's name
ARGV[2]  silence_ms  the minimum time since the worker's last heartbeat

Returns  "forgotten"  the worker was removed
         "alive"      the worker sent a heartbeat recently, so nothing was changed
         "unknown"    there is no such worker

Call this script on every shard, and release the worker's claims with tasks/release_worker_claims.
If the worker does come back, it joins as a new incarnation.
]]
--- @once
--- @import now from lib/clock

local beat = redis.call('ZSCORE', KEYS[1] .. 'workers', ARG.worker)
if beat and now - tonumber(beat) < tonumber(ARG.silence_ms) then return 'alive' end
local known = redis.call('ZREM', KEYS[1] .. 'workers', ARG.worker)
  + redis.call('DEL', KEYS[1] .. 'worker:' .. ARG.worker, KEYS[1] .. 'inbox:' .. ARG.worker)
  + redis.call('HDEL', KEYS[1] .. 'members', ARG.worker)
return known > 0 and 'forgotten' or 'unknown'
