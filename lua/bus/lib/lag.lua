--[[
bus/lib/lag: counts a consumer group's unfinished messages (its lag), and finds the oldest.

For a topic or a mailbox, the lag is the difference between two counters (see bus/lib/channel), so
it costs the same for any number of messages. Redis's own `lag` cannot be used: it is unknown
once an entry has been deleted from the middle of a stream.

The event stream and sessions also contain entries that are not meant for the group. Their unread
entries are therefore checked and counted one by one.
]]
--- @import spend_work, work_left from lib/work
--- @import is_addressed_to, stream_key from bus/lib/acknowledge
--- @import load_channel, size_of from bus/lib/channel
--- @import read_lags from bus/lib/done_counters
--- @import topic_of, wants_topic from bus/lib/event_topics

local positions_by_key = {}
local first_unread_ids = {}

-- Returns the ID of the last event or session turn that a group has read from a stream. Returns
-- false if the group does not read the stream, or nil if too little work budget is left.
--
-- XINFO reports all of a stream's groups at once, which is slow if there are thousands. So its
-- reply is cached, and the budget allows only one stream with that many groups per script call.
local function last_read_id(key, group)
  local WORK_MAX = WORK.PER_CALL * 0.6
  if not positions_by_key[key] then
    if work_left() < WORK.PER_CALL - WORK_MAX then return nil end
    local groups = redis.pcall('XINFO', 'GROUPS', key)
    local place_of = {}
    for i = 1, #(groups[1] or {}), 2 do
      place_of[groups[1][i]] = i + 1
    end
    local positions = {}
    for _, fields in ipairs(groups) do
      positions[fields[place_of.name]] = fields[place_of['last-delivered-id']]
    end
    positions_by_key[key] = positions
    spend_work(math.min(2 + #groups, WORK_MAX))
  end
  return positions_by_key[key][group] or false
end

local function entry_ms(id)
  return tonumber(string.match(id, '^%d+'))
end

-- Returns the number of entries that a group has received but not acknowledged, and the ID of the
-- oldest such entry.
local function held_entries(key, group)
  local pending = redis.pcall('XPENDING', key, group)
  if pending.err then return 0, false end
  spend_work(2 + #(pending[4] or {}) / 2) -- The reply grows with the number of consumers.
  return pending[1], pending[2]
end

-- Returns the ID of the entry after `id`, or false. Cached, since groups often share a position.
local function next_entry_id(key, id)
  local place = key .. ' ' .. id
  if first_unread_ids[place] == nil then
    local entry = redis.call('XRANGE', key, '(' .. id, '+', 'COUNT', 1)[1]
    first_unread_ids[place] = entry and entry[1] or false
    spend_work(2 + (entry and size_of(entry[2]) or 0) / WORK.BYTES_PER_UNIT)
  end
  return first_unread_ids[place]
end

-- Returns two values for a group: its lag in the stream's channel, across all priorities, and the
-- publish time of its oldest unfinished message in this stream (false if there is none).
local function channel_lag(group, stream)
  local channel = load_channel(string.sub(stream, 2))
  local key = stream_key(stream)
  local lag = read_lags(channel, { group })[1]
  spend_work(8)
  if lag == 0 then return 0, false end
  local _, oldest_id = held_entries(key, group)
  if not oldest_id then
    local field = 'read:' .. string.sub(stream, 1, 1) .. group
    local last_id = redis.call('HGET', KEYS[1] .. 'bus:ch:' .. channel.name, field) or ''
    oldest_id = next_entry_id(key, string.match(last_id, '^%d+%-%d+$') or '0-0')
  end
  return lag, oldest_id and entry_ms(oldest_id)
end

-- Counts a group's unacknowledged entries plus the unread entries addressed to it. Returns the
-- total and the oldest entry's time (or false). Returns nil if the work budget runs out. The table
-- `count` stores the progress, so the next call must pass it again.
-- `reader` provides is_wanted(fields), time_of(id) and page_size.
local function filtered_lag(key, group, reader, count)
  if not count.after then
    local last_id = last_read_id(key, group)
    if last_id == nil then return nil end
    if not last_id then return 0, false end
    count.after = last_id
    count.amount, count.oldest_id = held_entries(key, group)
  end
  repeat
    if work_left() <= 0 then return nil end
    local entries = redis.call('XRANGE', key, '(' .. count.after, '+', 'COUNT', reader.page_size)
    for _, entry in ipairs(entries) do
      local id, fields = unpack(entry)
      if reader.is_wanted(fields) then
        count.amount = count.amount + 1
        count.oldest_id = count.oldest_id or id
      end
      count.after = id
      spend_work(2 + size_of(fields) / WORK.BYTES_PER_UNIT)
    end
  until #entries < reader.page_size
  return count.amount, count.oldest_id and reader.time_of(count.oldest_id)
end

local function event_lag(group, settings, count)
  local reader = { page_size = 25, time_of = entry_ms }
  local is_wanted_topic = {}

  function reader.is_wanted(fields)
    local topic = topic_of(fields[2] or '')
    if not topic then return false end
    if is_wanted_topic[topic] == nil then is_wanted_topic[topic] = wants_topic(settings, topic) end
    return is_wanted_topic[topic]
  end

  return filtered_lag(stream_key(LANE.EVENTS), group, reader, count)
end

local function session_lag(group, stream, count)
  local key = stream_key(stream)
  local reader = { page_size = 1 } -- Read turns one at a time, since they may be large.

  function reader.is_wanted(fields)
    return is_addressed_to(group, fields)
  end

  -- Returns when a session turn was added. A turn's stream ID is just a sequence number, so the
  -- time is decoded from its message ID. For system notices such as "joined", whose IDs contain no
  -- time, this returns the time of the session's last change.
  function reader.time_of(id)
    local entry = redis.call('XRANGE', key, id, id)[1]
    local message_id = entry and string.match(entry[2][2] or '', '^{"i":"(%w+)"')
    if message_id then return tonumber(string.sub(message_id, 1, LENGTH.TIME), 32) end
    return tonumber(redis.call('ZSCORE', KEYS[1] .. 'bus:sessions', string.sub(stream, 3)))
  end

  return filtered_lag(key, group, reader, count)
end

return { channel_lag = channel_lag, event_lag = event_lag, session_lag = session_lag }
