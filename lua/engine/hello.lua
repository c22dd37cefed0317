--[[
engine/hello: returns a namespace's schema version and shard count, which the first caller sets.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  schema    the version of the storage format that the caller uses
ARGV[2]  shards    the shard count to use if the namespace is new, or 0 for the default of one shard

Returns  the stored settings, {schema, shards, durability}, which may differ from the arguments.
         `durability` says whether calls wait for replicas; see durability/get.
]]
local key = KEYS[1] .. 'meta'
local known = redis.call('HMGET', key, 'schema', 'shards', 'durability')
-- If both values are already stored, return without writing, so that clients can connect even at
-- maxmemory.
if known[1] and known[2] then return known end
local shards = tonumber(ARG.shards)
redis.call('HSETNX', key, 'schema', ARG.schema)
redis.call('HSETNX', key, 'shards', shards > 0 and shards or 1)
return redis.call('HMGET', key, 'schema', 'shards', 'durability')
