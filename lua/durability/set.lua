--[[
durability/set: sets whether calls to a shard wait until their writes are replicated.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  setting   the mode: "replicas" to wait and fail without a replica, "off" not to wait, or
                   "auto" to wait while there are near replicas. Without a setting, it is "auto"

Returns  always 1
]]
--- @once
-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.call('PERSIST', KEYS[1] .. 'meta')
redis.call('HSET', KEYS[1] .. 'meta', 'durability', ARG.setting)
return 1
