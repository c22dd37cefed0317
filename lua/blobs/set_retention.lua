--[[
blobs/set_retention: sets how long blobs outlive their tasks, see blobs/sweep.

KEYS[1]  root          prefix of every key of the shard

ARGV[1]  retention_ms  the retention period; with 0, blobs are not kept once they are unused

Returns  always 1
]]
--- @once
local key = KEYS[1] .. 'blob-retention'
if ARG.retention_ms == '0' then
  redis.call('DEL', key)
else
  redis.call('SET', key, ARG.retention_ms)
end
return 1
