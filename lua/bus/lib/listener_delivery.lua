--[[
bus/lib/listener_delivery: defers messages for one listener of a group, and finds those that crash their worker.

A route names a listener in one version of the code. A deferred message is held by nobody. It stays in bus:in-flight, so
that it goes to any consumer when no listener of its route is left.

ZSET bus:deferred:<group>|<route>: `<stream> <entry>`, ranked by lane, then by age
HASH bus:delivery-notes:<group>: `<stream> <entry>` -> "<crashes> <state> <route> <tried>", only for messages that were
  deferred, or whose consumer vanished. state: - none, s suspect, r running alone, c crashed while it ran alone. route:
  where it is deferred, if it is. tried: "route,route,...", the listeners that could not read it.
Both expire a week after their last change.
]]
local NOTES_MS, SUSPECT_CRASHES = 604800000, 2

local function read_note(group, member)
  local text = redis.call('HGET', KEYS[1] .. 'bus:delivery-notes:' .. group, member) or ''
  local crashes, state, route, tried = string.match(text, '^(%d%d?%d?%d?) ([-src]) (%w*) ([%w,]*)$')
  return {
    crashes = tonumber(crashes or 0),
    state = state or '-',
    route = route or '',
    tried = tried or '',
  }
end

local function write_note(group, member, note)
  local key = KEYS[1] .. 'bus:delivery-notes:' .. group
  local text = string.format('%.0f %s %s %s', note.crashes, note.state, note.route, note.tried)
  if text == '0 -  ' then return redis.call('HDEL', key, member) end
  redis.call('HSET', key, member, text)
  redis.call('PEXPIRE', key, NOTES_MS)
end

local function deferred_key(group, route)
  return KEYS[1] .. 'bus:deferred:' .. group .. '|' .. route
end

-- Wakes a consumer that waits for `<group>|<route>`, or the one that waits for `|<consumer>`.
local function add_expiring_marker(name)
  add_markers(name, 1)
  redis.call('PEXPIRE', KEYS[1] .. 'bus:marker:' .. name, 60000)
end

-- target: "<route> <tried>"
local function defer(group, member, target)
  local note, lane, ms, number =
    read_note(group, member), string.match(member, '^(.)[^ ]* (%d+)%-(%d+)$')
  note.route, note.tried = string.match(target, '^(%w*)[^ ]* ?([%w,]*)')
  local rank = (LANE_RANK[lane] or LANE_RANK.n)
    + tonumber(ms) * 1000
    + math.min(tonumber(number), 999)
  redis.call('ZADD', deferred_key(group, note.route), string.format('%.0f', rank), member)
  redis.call('PEXPIRE', deferred_key(group, note.route), NOTES_MS)
  write_note(group, member, note)
  add_expiring_marker(group .. '|' .. note.route)
end

-- Returns until when bus/extend_consumer has extended the messages of a consumer; 0 if it has not.
local function extended_until(holder, settings)
  local at, hold_ms = string.match(
    redis.call('GET', KEYS[1] .. 'bus:consumer-extended:' .. holder) or '',
    '^(%d+) (%d+)$'
  )
  return at and tonumber(at) + math.max(settings.visibility, tonumber(hold_ms)) or 0
end

local function begin_suspect(group, member)
  local note = read_note(group, member)
  note.state = 'r'
  write_note(group, member, note)
end

-- Notes that the consumer of a message has vanished. Returns how many deliveries count: one is always left, because only
-- a message that ran alone can be blamed.
local function count_crash(note, deliveries, deliveries_max)
  if note.state == '-' then
    note.crashes = note.crashes + 1
    if note.crashes >= SUSPECT_CRASHES then note.state = 's' end
  else
    deliveries = deliveries - 1
    if note.state == 'r' then note.state = 'c' end
  end
  return math.max(0, math.min(deliveries, deliveries_max - 1))
end
