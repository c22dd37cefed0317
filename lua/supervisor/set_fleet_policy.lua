--[[
supervisor/set_fleet_policy: stores an operator's setting for the whole fleet.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  epoch     the leader's epoch, or "" for an operator
ARGV[2]  field     "expect" is the expected number of workers. "writable" keeps the leader from
                   making the fleet read-only, and is deleted once the fleet has recovered
ARGV[3]  value     a whole number; 0 deletes the setting

Returns  1. Setting "expect" fails with WRONGSTORE <url> if the fleet uses a consensus store,
         because the setting must then be changed in that store
]]
--- @once
--- @import stale_epoch_error from lib/epoch
--- @import wrong_store_error from supervisor/lib/election_mode

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch) or (ARG.field == 'expect' and wrong_store_error(''))
if refused then return refused end
if ARG.value == '0' then
  redis.call('HDEL', KEYS[1] .. 'policy', ARG.field)
else
  redis.call('HSET', KEYS[1] .. 'policy', ARG.field, ARG.value)
end
return 1
