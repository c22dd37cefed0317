--[[
engine/copy_layout: copies the namespace's shard count from shard 0 to another shard.

Scripts on that shard can then reject clients that assume a different count; see lib/layout.

KEYS[1]  root      prefix of every key of a shard other than shard 0

ARGV[1]  shards    the shard count, as returned by engine/hello

Returns  always 1
]]
-- Workers must be able to start at maxmemory, where Redis allows a script's writes only if the
-- first needs no memory, like PERSIST.
redis.call('PERSIST', KEYS[1] .. 'meta')
redis.call('HSET', KEYS[1] .. 'meta', 'shards', ARG.shards)
return 1
