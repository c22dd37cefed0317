--[[
engine/copy_layout: stores on a shard how many shards the namespace has; see lib/layout.

KEYS[1]  root      prefix of every key of a shard other than shard 0

ARGV[1]  shards    the number that engine/hello has just returned

Returns  1
]]
-- A full Redis allows this first write, and then all others: workers must be able to start.
redis.call('PERSIST', KEYS[1] .. 'meta')
redis.call('HSET', KEYS[1] .. 'meta', 'shards', ARG.shards)
return 1
