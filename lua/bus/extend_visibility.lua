--[[
bus/extend_visibility: restarts the visibility timeout of messages that are still being handled.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  consumer  the consumer that holds the messages
ARGV[2]  hold_ms   the minimum extension, even if the group's visibility timeout is shorter
ARGV[3...] batches  any number of batches, each consisting of:
         group     the consumer group's name
         stream    the stream that contains the messages; see bus/lib/channel
         amount    the number of entry IDs that follow, from 1 to 500

Returns  the messages that the consumer no longer holds, each as "<group> <stream> <entry ID>"

Each call also counts as a heartbeat, so an idle consumer calls this script without batches.
]]
--- @import now, now_text from lib/clock
--- @import stream_key from bus/lib/acknowledge
--- @import get_group_settings from bus/lib/group
--- @import find_holder from bus/lib/pending_entry

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
local consumer = ARG.consumer
local lost = {}
local at = ARG_INDEX.batches

local function extend(group, stream, id, visible_at)
  local member = stream .. ' ' .. id
  if visible_at and find_holder(stream_key(stream), group, id) == consumer then
    redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, 'XX', visible_at, member)
  else
    lost[#lost + 1] = group .. ' ' .. member
  end
end

redis.call('ZADD', KEYS[1] .. 'bus:consumer-heartbeats', now_text, consumer)
while at <= #ARGV do
  local group = ARGV[at]
  local stream = ARGV[at + 1]
  local amount = tonumber(ARGV[at + 2])
  local settings = get_group_settings(group)
  local ids_at = at + 3
  local visible_at = settings
    and string.format('%.0f', now + math.max(settings.visibility, tonumber(ARG.hold_ms)))
  for i = ids_at, ids_at + amount - 1 do
    extend(group, stream, ARGV[i], visible_at)
  end
  at = ids_at + amount
end
return lost
