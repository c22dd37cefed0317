--[[
bus/get_group_lags: returns how many messages consumer groups have not finished, and their age.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     the consumer group's name, or "" for all groups
ARGV[2]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, {{group, channel, lag, age_ms}, ...}}
         channel  the channel's name, or "" for coordq's event stream
         lag      the number of the channel's messages that the group has not read or acknowledged
         age_ms   the age of the oldest such message

A channel may have several rows for a group, one for each priority. Each has the lag of the whole
channel, and the age for that priority. A group without a lag has no row.
]]
--- @import now from lib/clock
--- @import read_cursor, scan_members from lib/pages
--- @import get_group_settings from bus/lib/group
--- @import is_session from bus/lib/is_session
--- @import channel_lag, event_lag, session_lag from bus/lib/lag

local state = read_cursor(ARG.cursor)
local rows = {}

-- Adds a row to the reply if the group has a backlog. A nil `lag` means that counting ran out of
-- work budget. The function then returns true, so that the next call resumes with this channel.
local function add_row(group, channel, lag, oldest_ms)
  if not lag then return true end
  if lag > 0 and oldest_ms then
    rows[#rows + 1] = { group, channel, lag, math.max(0, math.floor(now - oldest_ms)) }
  end
  return false
end

-- Adds the rows of a group. Returns true if the next call must resume with the same `progress`.
local function add_group(group, progress)
  local settings = get_group_settings(group)
  if not settings then return false end
  local is_added = {}

  -- Adds the row for one stream. `member` is a stream name from the unread index, or "<stream>
  -- <entry ID>" from the in-flight index.
  local function add_stream(member, count)
    local stream = string.match(member, '^[^ ]*')
    if is_added[stream] or string.sub(stream, 1, 1) == LANE.EVENTS then return false end
    is_added[stream] = true
    local channel = string.sub(stream, 2)
    if is_session(stream) then return add_row(group, channel, session_lag(group, stream, count)) end
    return add_row(group, channel, channel_lag(group, stream))
  end

  -- Scan the streams with messages in flight too, because the unread index may lack them. It omits
  -- a stream if all remaining messages are in flight, or if an ordered group has one in flight.
  for _, index in ipairs({ 'bus:unread-index:', 'bus:in-flight:' }) do
    progress[index] = progress[index] or {}
    if scan_members('ZSCAN', KEYS[1] .. index .. group, progress[index], add_stream) then
      return true
    end
  end
  if not settings.wants_events then return false end
  progress.events = progress.events or {}
  return add_row(group, '', event_lag(group, settings, progress.events))
end

local stopped
if ARG.group == '' then
  stopped = scan_members('HSCAN', KEYS[1] .. 'bus:groups', state, add_group)
else
  stopped = add_group(ARG.group, state)
end
return { stopped and cjson.encode(state) or '', rows }
