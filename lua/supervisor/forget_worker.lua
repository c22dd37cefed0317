--[[
supervisor/forget_worker: removes a worker that an operator knows will not come back.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    its name
ARGV[2]  silence_ms  it must have been silent for so long

Returns  "forgotten"  it was removed
         "alive"      it sent a heartbeat lately, so nothing was changed
         "unknown"    there is no such worker

Call it on every shard. tasks/release_worker_claims releases its claims. If it does come back, it
joins as a new incarnation.
]]
--- @once
--- @include lib/clock
local beat = redis.call('ZSCORE', KEYS[1] .. 'workers', ARG.worker)
if beat and now - tonumber(beat) < tonumber(ARG.silence_ms) then return 'alive' end
local known = redis.call('ZREM', KEYS[1] .. 'workers', ARG.worker)
  + redis.call('DEL', KEYS[1] .. 'worker:' .. ARG.worker, KEYS[1] .. 'inbox:' .. ARG.worker)
  + redis.call('HDEL', KEYS[1] .. 'members', ARG.worker)
return known > 0 and 'forgotten' or 'unknown'
