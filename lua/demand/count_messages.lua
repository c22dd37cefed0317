--[[
demand/count_messages: counts the messages that consumer groups have not acknowledged.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] groups  the names of the consumer groups

Returns  one row {waiting, held} per group, in order. If the work budget (lib/work) runs out, the
         list is cut short, and the caller must ask again for the remaining groups.
         waiting  the number of messages that a consumer could receive now
         held     the number of messages that consumers hold or that await redelivery

Once the budget is used up, each remaining stream counts as one message, so `waiting` can be too
low for a group that is behind on very many channels.
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work
--- @import load_channel from bus/lib/channel
--- @import read_lags from bus/lib/done_counters
--- @import get_group_settings from bus/lib/group
--- @import is_session from bus/lib/is_session

local STREAMS_MAX = 50

local function count_held(group, stream)
  local pending = redis.pcall('XPENDING', KEYS[1] .. 'bus:s:' .. stream, group)
  -- XPENDING lists every consumer, so its cost grows with their number.
  spend_work(2 + #(pending[4] or {}) / 2)
  return pending[1] or 0
end

-- Returns how many messages of a channel a group has not read, across all lanes. Stream lengths
-- would overcount, because streams keep messages for as long as other groups need them.
local function count_unread(group, name)
  local channel = load_channel(name)
  local unread = read_lags(channel, { group })[1]
  spend_work(8)
  for lane in string.gmatch(channel.lanes, '.') do
    unread = unread - count_held(group, lane .. name)
  end
  return math.max(0, unread)
end

-- Returns how many messages a consumer could get from a stream with unread messages. A channel has
-- one stream per priority, but is counted as a whole. The set `is_counted` keeps a channel from
-- being counted twice.
local function count_available(group, settings, stream, is_counted)
  local name = string.sub(stream, 2)
  if settings.ordered or is_session(stream) then
    -- Ordered groups and sessions deliver one message at a time.
    if count_held(group, stream) > 0 then return 0 end
    return is_session(stream) and 1 or math.min(count_unread(group, name), 1)
  end
  if is_counted[name] then return 0 end
  is_counted[name] = true
  return count_unread(group, name)
end

local function count_messages(group)
  local settings = get_group_settings(group)
  spend_work(6)
  if not settings then return { 0, 0 } end
  local in_flight_key = KEYS[1] .. 'bus:in-flight:' .. group
  local due = redis.call('ZCOUNT', in_flight_key, '-inf', string.format('%.0f', now))
  local index_key = KEYS[1] .. 'bus:unread-index:' .. group
  local streams_left = redis.call('ZCARD', index_key)
  local is_counted = {}
  local unread = 0
  for _, stream in ipairs(redis.call('ZRANGE', index_key, 0, STREAMS_MAX - 1)) do
    unread = unread + count_available(group, settings, stream, is_counted)
    streams_left = streams_left - 1
    if work_left() <= 0 then break end
  end
  return { due + unread + streams_left, redis.call('ZCARD', in_flight_key) - due }
end

local reply = {}
for _, group in ipairs(ARGV) do
  reply[#reply + 1] = count_messages(group)
  -- Leave the remaining groups to the next call once half of the work budget is used. If the budget
  -- ran out in the middle of a group, that group's count could be too low.
  if work_left() <= WORK.PER_CALL / 2 then break end
end
return reply
