--[[
blobs/forget: stops tracking a blob that was deleted from the store.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      of the blob

Returns  1
]]
redis.call('ZREM', KEYS[1] .. 'blobs', ARG.name)
redis.call('HDEL', KEYS[1] .. 'blob-holds', ARG.name)
return 1
