--[[
bus/start_deliveries: counts the delivery of prefetched messages, and begins their visibility time anew.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  consumer  that has fetched them, and gives them to a handler now
ARGV[2...]         up to 500 entries, each: group, stream, id, attempt (which delivery this is, from 1)

Returns  for each entry 1, or 0 when the consumer does not hold it any more
]]
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
--- @include lib/clock
--- @include bus/lib/acknowledge
local consumer, started = ARG.consumer, {}

local function start(group, stream, id, attempt)
  local settings = get_group_settings(group)
  local pending_entry = settings
    and redis.pcall('XPENDING', stream_key(stream), group, id, id, 1)[1]
  if not pending_entry or pending_entry[2] ~= consumer or pending_entry[4] > attempt then
    return 0
  end
  redis.call('XCLAIM', stream_key(stream), group, consumer, 0, id, 'RETRYCOUNT', attempt, 'JUSTID')
  redis.call(
    'ZADD',
    KEYS[1] .. 'bus:in-flight:' .. group,
    'XX',
    string.format('%.0f', now + settings.visibility),
    stream .. ' ' .. id
  )
  return 1
end

for at = 2, #ARGV, 4 do
  started[#started + 1] = start(ARGV[at], ARGV[at + 1], ARGV[at + 2], tonumber(ARGV[at + 3]))
end
return started
