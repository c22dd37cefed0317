--[[
bus/set_channel_capacity: sets how much a channel may hold, or all channels that match a pattern.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  channel   a channel, a pattern of topics, or ** for all channels without a capacity of
                   their own
ARGV[2]  entries   messages that have not been acknowledged; 0 deletes the setting
ARGV[3]  bytes     of these

Returns  {entries, bytes} of the setting

For "" as `entries` or `bytes`, the number that has applied so far is kept.
]]
--- @once
-- A full Redis allows this first write, and then all others: an operator must be able to act when
-- Redis is full.
redis.call('PERSIST', KEYS[1] .. 'bus:capacities')
--- @include bus/lib/pattern_index
--- @include bus/lib/find_patterns
local entries, bytes = capacity_of(ARG.channel)
entries = tonumber(ARG.entries) or entries
bytes = tonumber(ARG.bytes) or bytes
if ARG.entries == '0' then
  redis.call('HDEL', KEYS[1] .. 'bus:capacities', ARG.channel)
else
  local capacity = string.format('%.0f %.0f', entries, bytes)
  redis.call('HSET', KEYS[1] .. 'bus:capacities', ARG.channel, capacity)
end
change_patterns('#', ARG.channel, ARG.entries == '0' and '' or ARG.channel)
return { entries, bytes }
