--[[
bus/lib/group: keeps the settings, unread streams and counters of consumer groups.

HASH bus:groups maps each group to these settings, separated by spaces:
  visibility_ms  how long a consumer may hold a message before it is delivered again
  deliveries     the number of deliveries after which a message becomes a dead letter
  ordered        1 if the group gets only one message per stream at a time, otherwise 0
  ephemeral      1 if the group is removed soon after its last consumer leaves, otherwise 0
  abandon_ms     how long messages may wait without a consumer before the group counts as abandoned
                 (see bus/cleanup); 0 means no limit
  events         1 if the group reads coordq's event stream, otherwise 0
  pattern ...    the topics that the group subscribes to, if any

ZSET bus:unread-index:<group> lists the streams (see bus/lib/channel) that may have unread messages.
They are sorted by priority, and streams of the same priority take turns.

ZSET bus:in-flight:<group> has "<stream> <entry>" for each message that a consumer holds or has
returned. The score is the redelivery time in milliseconds. XPENDING tells which consumer holds a
message, and how often it was delivered.

Idle consumers block on ZSET bus:marker:<group>. Each member, called a marker, wakes one consumer.

HASH bus:g:<group> has the counters taken, handled, again (redelivered), nacked, dead and dropped.

coordq/fleet/bus/calls/consumer_group.py builds and parses a group's settings by position.
]]
--- @import now_us from lib/clock
--- @import is_session from bus/lib/is_session

-- The base score of each message priority in ZSET bus:unread-index:<group>. A time in microseconds
-- is added to it. That time is below 2 ^ 51, so the priorities never overlap.
local LANE_RANK = { [LANE.CRITICAL] = 0, [LANE.NORMAL] = 2 ^ 51, [LANE.LOW] = 2 ^ 52 }
local settings_cache, counter_changes, ranks = {}, {}, {}

local function parse_group_settings(text)
  local visibility, deliveries, ordered, ephemeral, abandon, wants_events, patterns =
    string.match(text, '^(%d+) (%d+) (%d) (%d) (%d+) (%d)(.*)$')
  if not visibility then return nil end
  return {
    visibility = tonumber(visibility),
    deliveries = tonumber(deliveries),
    ordered = ordered == '1',
    ephemeral = ephemeral == '1',
    abandon = tonumber(abandon),
    wants_events = wants_events == '1',
    patterns = patterns,
  }
end

-- Returns a group's settings, or nil if the group does not exist or its data is malformed.
local function get_group_settings(group)
  if settings_cache[group] == nil then
    local stored_settings = redis.call('HGET', KEYS[1] .. 'bus:groups', group) or ''
    settings_cache[group] = parse_group_settings(stored_settings) or false
  end
  return settings_cache[group] or nil
end

-- Returns the score that puts a stream behind a group's other unread streams of the same priority.
local function unread_rank(stream)
  ranks[stream] = ranks[stream] or string.format('%d', LANE_RANK[string.sub(stream, 1, 1)] + now_us)
  return ranks[stream]
end

-- Wakes up to `amount` idle consumers of a group, but at most eight.
local function add_markers(group, amount)
  local key = KEYS[1] .. 'bus:marker:' .. group
  if amount == 1 then return redis.call('ZADD', key, '0', '1') end
  local markers = { '0', '1', '0', '2', '0', '3', '0', '4', '0', '5', '0', '6', '0', '7', '0', '8' }
  redis.call('ZADD', key, unpack(markers, 1, math.min(2 * amount, #markers)))
end

-- Returns how many entries of a stream a group has not settled yet, or nil if it cannot read it.
local function count_pending(group, stream)
  return redis.pcall('XPENDING', KEYS[1] .. 'bus:s:' .. stream, group)[1]
end

-- Returns whether a stream is a session in which the group has a turn that is not settled yet.
local function has_pending_turn(group, stream)
  return is_session(stream) and (count_pending(group, stream) or 0) > 0
end

-- Adds a stream to a group's index of streams with unread messages. If the stream was not in the
-- index yet, wakes up to `amount` idle consumers and returns true.
local function mark_unread(group, stream, amount)
  -- A woken consumer would get nothing. Settling the pending turn marks the session as unread.
  if amount > 0 and has_pending_turn(group, stream) then return false end
  local key = KEYS[1] .. 'bus:unread-index:' .. group
  local is_new = redis.call('ZADD', key, 'NX', unread_rank(stream), stream) == 1
  if is_new and amount > 0 then add_markers(group, amount) end
  return is_new
end

local function change_counter(group, field, by)
  counter_changes[group] = counter_changes[group] or {}
  counter_changes[group][field] = (counter_changes[group][field] or 0) + by
end

local function write_counters()
  for group, counts in pairs(counter_changes) do
    for field, by in pairs(counts) do
      redis.pcall('HINCRBY', KEYS[1] .. 'bus:g:' .. group, field, string.format('%d', by))
    end
  end
end

return {
  LANE_RANK = LANE_RANK,
  parse_group_settings = parse_group_settings,
  get_group_settings = get_group_settings,
  unread_rank = unread_rank,
  add_markers = add_markers,
  count_pending = count_pending,
  mark_unread = mark_unread,
  change_counter = change_counter,
  write_counters = write_counters,
}
