--[[
blobs/set_retention: sets how long blobs outlive their tasks, see blobs/sweep.

KEYS[1]  root          prefix of every key of the shard

ARGV[1]  retention_ms  the retention period; with 0, blobs are not kept once they are unused

Returns  always 1
]]
--- @once
-- This no-op write lets the script run at maxmemory, since Redis then allows its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
redis.call('SET', KEYS[1] .. 'blob-retention', ARG.retention_ms)
return 1
