--[[
bus/retire_group: prevents the group of a removed or renamed listener from blocking its topics.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  group      a consumer group whose listener no longer exists in the calling worker's code
ARGV[2]  successor  the listener's new group if it was renamed, or "" if it was removed

Returns  in-use     the group has a live member, as in a rolling deploy, and keeps its messages
         retired    the group stays subscribed, since a rollback may bring its listener back
         moving     some messages went to the successor; call again
         gone       all messages have moved and the group is removed; or there was no such group

While a group is retired, bus/lib/drop_inactive_groups may dead-letter its messages to make room in
a full channel. Retirement expires unless this script is called again (see the field `retired_until`
of bus:g:<group>). So no message is dropped while the whole fleet is down.

The successor has itself received all messages published after the time in its field
`complete_since`. Older messages are moved to its private channel !<successor>. For 30 days, STRING
bus:successor:<group> redirects requeued dead letters there too.
]]
--- @import now, now_text from lib/clock
--- @import spend_work, work_left from lib/work
--- @import split_fields, write_channels from bus/lib/channel
--- @import log_deliveries from bus/lib/delivery_log
--- @import drop_from_stream from bus/lib/detach_group
--- @import get_group_settings, mark_unread from bus/lib/group
--- @import LEASE_MS from bus/lib/group_versions
--- @import has_live_member from bus/lib/has_live_member
--- @import remove_group from bus/lib/remove_group
--- @import requeue_message from bus/lib/requeue_message

local REMEMBERED_MS = '2592000000'
local group = ARG.group
local successor = ARG.successor
local counters_key = KEYS[1] .. 'bus:g:' .. group
local unread_key = KEYS[1] .. 'bus:unread-index:' .. group

local function can_hand_over(settings)
  local next_settings = get_group_settings(successor)
  -- A group that reads events cannot hand over. All groups share one event stream, so the group has
  -- no events of its own to move.
  if not next_settings or settings.wants_events then return false end
  for pattern in string.gmatch(settings.patterns, ' [^ ]+') do
    if not string.find(next_settings.patterns .. ' ', pattern .. ' ', 1, true) then return false end
  end
  return true
end

-- Requeues the old group's messages for the successor, except those that the successor received
-- directly. bus/lib/detach_group calls this function instead of dead-lettering the messages.
local function hand_over(_, stream, ids, entries)
  local lane, name = string.match(stream, '^(.)(.*)$')
  local since = redis.call('HGET', KEYS[1] .. 'bus:g:' .. successor, 'complete_since')
  local complete_ms = tonumber(since) or math.huge
  if name == CHANNEL.ONE_GROUP .. group then complete_ms = math.huge end
  local headers = {}
  for i, fields in ipairs(entries) do
    local header, body, expires_at, original = split_fields(fields)
    headers[i] = header
    if header ~= '' and tonumber(string.match(ids[i], '^%d+')) <= complete_ms then
      if original == '' then original = name end
      requeue_message(CHANNEL.ONE_GROUP .. successor, lane, header, body, original, expires_at)
    end
  end
  log_deliveries('dropped', stream, group, ids, headers, 'renamed: ' .. successor .. ' gets it')
end

-- Returns a stream in which the group may have messages left, or nil.
local function next_stream()
  local held = redis.call('ZRANGE', KEYS[1] .. 'bus:in-flight:' .. group, 0, 0)[1]
  return held and string.match(held, '^%S+') or redis.call('ZRANGE', unread_key, 0, 0)[1]
end

-- Returns whether the group has no messages left.
local function move_messages()
  local MOVES_MAX = 50
  local drops = { left = MOVES_MAX, record = hand_over }
  for stream in next_stream do
    -- While an ordered group has a message in flight, the stream is missing from the group's index
    -- of unread streams. Add it again, so that the next call can find the stream.
    mark_unread(group, stream, 1)
    local exists = redis.call('EXISTS', KEYS[1] .. 'bus:s:' .. stream) == 1
    if work_left() <= 0 or (exists and not drop_from_stream(group, stream, drops)) then
      return false
    end
    redis.call('ZREM', unread_key, stream)
    spend_work(10)
  end
  return true
end

local settings = get_group_settings(group)
if not settings then return 'gone' end
if has_live_member(group) then return 'in-use' end
if not can_hand_over(settings) then
  redis.call('HSET', counters_key, 'retired_until', string.format('%.0f', now + LEASE_MS))
  return 'retired'
end
-- In case the rename is rolled back, record that the old group no longer has the messages published
-- before now. hand_over will then move those messages back from the successor.
redis.call('HSET', counters_key, 'complete_since', now_text)
local is_empty = move_messages()
write_channels()
if not is_empty then return 'moving' end
remove_group(group, 'renamed')
redis.call('SET', KEYS[1] .. 'bus:successor:' .. group, successor, 'PX', REMEMBERED_MS)
return 'gone'
