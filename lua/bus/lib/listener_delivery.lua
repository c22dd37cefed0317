--[[
bus/lib/listener_delivery: reads which messages are deferred, or suspected of crashing workers.

A *route* identifies a listener in one version of the code. A worker *defers* a message by giving it
back unhandled and reserving it for one route. No consumer holds a deferred message. It stays in
bus:in-flight, so that any consumer gets it if no worker serves its route any more.

ZSET bus:deferred:<group>|<route> has "<stream> <entry>" for each deferred message, sorted by
priority and then by age.

A message has a *note* if it was deferred, or if its consumer vanished. HASH
bus:delivery-notes:<group> maps "<stream> <entry>" to the note's space-separated fields:
  crashes  how often a consumer vanished while it held the message, or ran it as a suspect
  state    a SUSPICION
  route    the route that the message waits for, or ""
  tried    the comma-separated routes of the listeners that have tried and failed to parse the
           message
  task     only for a durable listener: the task that handles the message. "!" follows if the task
           has ended since a consumer last returned the message; see bus/lib/await_task

Both keys expire a week after their last change.
]]
--- @import add_markers from bus/lib/group

local NOTES_MS = 7 * 86400 * 1000

local function read_note(group, member)
  local text = redis.call('HGET', KEYS[1] .. 'bus:delivery-notes:' .. group, member) or ''
  local STATES = SUSPICION.NONE
    .. SUSPICION.SUSPECT
    .. SUSPICION.RUNS_ALONE
    .. SUSPICION.RUNS_SHARED
    .. SUSPICION.CRASHED_ALONE
  local crashes, state, route, tried, task =
    string.match(text, '^(%d%d?%d?%d?) ([' .. STATES .. ']) (%w*) ([%w,]*) ?([%w!]*)$')
  return {
    crashes = tonumber(crashes or 0),
    state = state or SUSPICION.NONE,
    route = route or '',
    tried = tried or '',
    task = task or '',
  }
end

local function write_note(group, member, note)
  local EMPTY = '0 ' .. SUSPICION.NONE .. '  '
  local key = KEYS[1] .. 'bus:delivery-notes:' .. group
  local text = string.format('%.0f %s %s %s', note.crashes, note.state, note.route, note.tried)
  if note.task ~= '' then text = text .. ' ' .. note.task end
  if text == EMPTY then return redis.call('HDEL', key, member) end
  redis.call('HSET', key, member, text)
  redis.call('PEXPIRE', key, NOTES_MS)
end

local function deferred_key(group, route)
  return KEYS[1] .. 'bus:deferred:' .. group .. '|' .. route
end

-- Wakes one idle consumer. `name` is "<group>|<route>" for any consumer with a certain listener, or
-- "|<consumer>" for a specific consumer. An unused wake-up expires after a minute.
local function add_expiring_marker(name)
  add_markers(name, 1)
  redis.call('PEXPIRE', KEYS[1] .. 'bus:marker:' .. name, 60000)
end

-- Returns the time until which bus/extend_consumer has extended a consumer's messages, or 0.
local function extended_until(holder, settings)
  local extension = redis.call('GET', KEYS[1] .. 'bus:consumer-extended:' .. holder) or ''
  local at, hold_ms = string.match(extension, '^(%d+) (%d+)$')
  return at and tonumber(at) + math.max(settings.visibility, tonumber(hold_ms)) or 0
end

return {
  NOTES_MS = NOTES_MS,
  read_note = read_note,
  write_note = write_note,
  deferred_key = deferred_key,
  add_expiring_marker = add_expiring_marker,
  extended_until = extended_until,
}
