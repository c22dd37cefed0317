--[[
blobs/forget: stops tracking a blob that was deleted from the store.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the blob name

Returns  always 1
]]
--- @import owner_of_blob, uncount_blob from blobs/lib/adopt

local id = owner_of_blob(ARG.name)
local was_tracked = redis.call('ZREM', KEYS[1] .. 'blobs', ARG.name) == 1
redis.call('HDEL', KEYS[1] .. 'blob-holds', ARG.name)
redis.pcall('HDEL', KEYS[1] .. 'blob-owners', ARG.name)
redis.pcall('HDEL', KEYS[1] .. 'blob-origins', ARG.name)
if was_tracked then uncount_blob(id) end
return 1
