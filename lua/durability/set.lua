--[[
durability/set: turns the wait for replicas on or off on a shard.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  setting   replicas | off

Returns  1
]]
--- @once
redis.call('PERSIST', KEYS[1] .. 'meta') -- a full Redis allows this first write, and then all others
redis.call('HSET', KEYS[1] .. 'meta', 'durability', ARG.setting)
return 1
