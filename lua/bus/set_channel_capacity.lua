--[[
bus/set_channel_capacity: sets the size limit of a channel, or of all channels matching a pattern.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  channel   a channel name, a topic pattern, or "**" to set the default for all channels
ARGV[2]  entries   the maximum number of unacknowledged messages; 0 deletes the setting
ARGV[3]  bytes     the maximum total size of those messages

Returns  the resulting limits, as {entries, bytes}

Passing "" for `entries` or `bytes` keeps the current limit.
]]
--- @once
--- @import capacity_of from bus/lib/find_patterns
--- @import change_patterns from bus/lib/pattern_index

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
-- An operator must be able to change capacities when Redis is full.
redis.call('PERSIST', KEYS[1] .. 'bus:capacities')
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
