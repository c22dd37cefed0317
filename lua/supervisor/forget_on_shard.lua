--[[
supervisor/forget_on_shard: removes workers from a further shard that the leader has declared dead on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's
ARGV[2...]         pairs: worker, and its last heartbeat in milliseconds; one with a later heartbeat stays

Returns  how many were removed
]]
--- @include lib/epoch
-- first, as Redis allows it at maxmemory: dead workers are removed when Redis is full
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local forgotten = 0
for i = 2, #ARGV, 2 do
  local beat = redis.call('ZSCORE', KEYS[1] .. 'workers', ARGV[i])
  if beat and tonumber(beat) <= tonumber(ARGV[i + 1]) then
    redis.call('ZREM', KEYS[1] .. 'workers', ARGV[i])
    redis.call('DEL', KEYS[1] .. 'worker:' .. ARGV[i])
    forgotten = forgotten + 1
  end
end
return forgotten
