--[[
supervisor/publish_epoch: makes the epoch of a new leader known to a shard, before the leader acts.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the new leader's epoch

Returns  1 on success, or the error DEPOSED if the shard has already seen a newer epoch

Afterwards the shard rejects all writes of earlier leaders.
]]
--- @import stale_epoch_error from lib/epoch

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
return stale_epoch_error(ARG.epoch) or 1
