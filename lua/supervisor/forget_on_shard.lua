--[[
supervisor/forget_on_shard: removes workers from another shard that were declared dead on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's
ARGV[2...] workers  each: its name, and its last heartbeat in milliseconds; one with a later
                    heartbeat stays

Returns  how many were removed
]]
--- @include lib/epoch
-- A full Redis allows this first write, and then all others: dead workers are removed when Redis is
-- full.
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
