--[[
durability/set: sets whether calls to a shard wait until their writes are replicated.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  setting   "replicas" to wait, or "off" not to

Returns  always 1
]]
--- @once
-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.call('PERSIST', KEYS[1] .. 'meta')
redis.call('HSET', KEYS[1] .. 'meta', 'durability', ARG.setting)
return 1
