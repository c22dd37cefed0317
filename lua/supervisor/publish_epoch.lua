--[[
supervisor/publish_epoch: makes the epoch of a new leader known to a shard, before the leader acts.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     of its election

Returns  1; an error DEPOSED when the shard has seen a newer one

From here on the shard refuses all writes of earlier leaders.
]]
--- @include lib/epoch
-- A full Redis allows this first write, and then all others: a new leader must be known when Redis
-- is full.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
return 1
