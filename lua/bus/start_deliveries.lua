--[[
bus/start_deliveries: records that prefetched messages have reached a handler.

Each delivery now counts towards its group's delivery limit, and its visibility timeout restarts.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  consumer  the consumer that prefetched the messages, and passes them to a handler now
ARGV[2...] entries  four values for each of up to 500 messages: the group, the stream, the entry ID,
                    and the delivery attempt (starting at 1)

Returns  a list with one number per message: 1 if the handler may start, or 0 if the consumer no
         longer holds the message
]]
--- @import now from lib/clock
--- @import stream_key from bus/lib/acknowledge
--- @import get_group_settings from bus/lib/group
--- @import find_holder from bus/lib/pending_entry

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
local consumer = ARG.consumer
local started = {}

local function start(group, stream, id, attempt)
  local settings = get_group_settings(group)
  if not settings then return 0 end
  local holder, deliveries = find_holder(stream_key(stream), group, id)
  if holder ~= consumer or deliveries > attempt then return 0 end
  redis.call('XCLAIM', stream_key(stream), group, consumer, 0, id, 'RETRYCOUNT', attempt, 'JUSTID')
  local visible_at = string.format('%.0f', now + settings.visibility)
  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, 'XX', visible_at, stream .. ' ' .. id)
  return 1
end

local ENTRY_FIELDS = 4
for at = ARG_INDEX.entries, #ARGV, ENTRY_FIELDS do
  local group, stream, id, attempt = unpack(ARGV, at, at + ENTRY_FIELDS - 1)
  started[#started + 1] = start(group, stream, id, tonumber(attempt))
end
return started
