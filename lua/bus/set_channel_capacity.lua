--[[
bus/set_channel_capacity: sets how much a channel may hold, or all channels that match a pattern.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  channel   a channel, a pattern of topics, or ** for all channels without a capacity of
                   their own
ARGV[2]  entries   messages that have not been acknowledged; 0 deletes the setting
ARGV[3]  bytes     of these

Returns  1
]]
-- A full Redis allows this first write, and then all others: an operator must be able to act when
-- Redis is full.
redis.call('PERSIST', KEYS[1] .. 'bus:capacities')
--- @include bus/lib/pattern_index
if ARG.entries == '0' then
  redis.call('HDEL', KEYS[1] .. 'bus:capacities', ARG.channel)
else
  redis.call('HSET', KEYS[1] .. 'bus:capacities', ARG.channel, ARG.entries .. ' ' .. ARG.bytes)
end
change_patterns('#', ARG.channel, ARG.entries == '0' and '' or ARG.channel)
return 1
