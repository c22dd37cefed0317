--[[
supervisor/forget_on_shard: removes dead workers from a shard other than shard 0.

The leader calls this script after it has declared the workers dead on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch
ARGV[2...] workers  pairs of a worker's name and its last heartbeat in milliseconds. A worker with a
                    later heartbeat is kept

Returns  how many workers were removed
]]
--- @import stale_epoch_error from lib/epoch

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local forgotten = 0
for i = ARG_INDEX.workers, #ARGV, 2 do
  local worker, last_seen_ms = ARGV[i], ARGV[i + 1]
  local beat = redis.call('ZSCORE', KEYS[1] .. 'workers', worker)
  if beat and tonumber(beat) <= tonumber(last_seen_ms) then
    redis.call('ZREM', KEYS[1] .. 'workers', worker)
    redis.call('DEL', KEYS[1] .. 'worker:' .. worker)
    forgotten = forgotten + 1
  end
end
return forgotten
