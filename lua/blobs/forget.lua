--[[
blobs/forget: stops tracking a blob that was deleted from the store.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      of the blob

Returns  1
]]
local was_tracked = redis.call('ZREM', KEYS[1] .. 'blobs', ARG.name) == 1
redis.call('HDEL', KEYS[1] .. 'blob-holds', ARG.name)
if not was_tracked then return 1 end
local id = string.sub(ARG.name, 1, LENGTH.ID)
local blobs_left = tonumber(redis.pcall('HINCRBY', KEYS[1] .. 'blob-counts', id, -1)) or 0
if blobs_left <= 0 then -- see blobs/lib/purge
  redis.pcall('HDEL', KEYS[1] .. 'blob-counts', id)
  redis.pcall('SREM', KEYS[1] .. 'blobs-purged', id)
end
return 1
