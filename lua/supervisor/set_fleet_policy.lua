--[[
supervisor/set_fleet_policy: stores an operator's setting for the whole fleet; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for an operator
ARGV[2]  field     expect: how many workers there should be | writable: 1, the leader must not make
                   the fleet read-only until all workers have been reachable once; then it deletes
                   this
ARGV[3]  value     a whole number; 0 deletes the setting

Returns  1; an error WRONGSTORE <url> for `expect`: that consensus store keeps it
]]
--- @once
--- @include lib/epoch
-- A full Redis allows this first write, and then all others: operators can act when Redis is full.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch) or (ARG.field == 'expect' and wrong_store_error(''))
if refused then return refused end
if ARG.value == '0' then
  redis.call('HDEL', KEYS[1] .. 'policy', ARG.field)
else
  redis.call('HSET', KEYS[1] .. 'policy', ARG.field, ARG.value)
end
return 1
