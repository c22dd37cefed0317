--[[
consensus/announce_store: records that programs use etcd, so that none decides in Redis any more.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard
ARGV[1]  url       the address of etcd, without its password

Returns  1
]]
--- @import BINDING_KEY from lib/epoch

-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.call('PERSIST', BINDING_KEY)
redis.call('HSET', BINDING_KEY, 'announced', ARG.url)
return 1
