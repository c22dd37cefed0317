--[[
bus/unsubscribe: removes a consumer group; bus/cleanup drops its messages.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     its name

Returns  1 when there was one of that name, else 0
]]
--- @once
-- A full Redis allows this first write, and then all others: a removed group frees memory.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
--- @include bus/lib/remove_group
return remove_group(ARG.group, 'unsubscribed')
