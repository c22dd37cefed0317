--[[
bus/unsubscribe: removes a consumer group; bus/cleanup drops its messages.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     the group's name

Returns  1 if the group existed, else 0
]]
--- @once
--- @import remove_group from bus/lib/remove_group

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
-- The script must run on a full Redis, because it helps to free memory.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
return remove_group(ARG.group, 'unsubscribed')
