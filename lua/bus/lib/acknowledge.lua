--[[
bus/lib/acknowledge: finishes a group's deliveries by acknowledging or dead-lettering them.

Groups can also read the shard's `events` stream, under names that begin with LANE.EVENTS. Its
entries are never deleted here, because others read them too.

This module searches message headers for a reply address, so it depends on the header format in
coordq/fleet/bus/model.py.
]]
--- @import spend_work from lib/work
--- @import remove_acknowledged, size_of from bus/lib/channel
--- @import add_dead_letter from bus/lib/dead_letter_message
--- @import log_deliveries from bus/lib/delivery_log
--- @import get_group_settings, mark_unread from bus/lib/group
--- @import is_session from bus/lib/is_session
--- @import load_session, record_failed_speaker from sessions/lib/session
--- @import record_if_question_failed from sessions/lib/session

local function stream_key(stream)
  if string.sub(stream, 1, 1) == LANE.EVENTS then return KEYS[1] .. 'events' end
  return KEYS[1] .. 'bus:s:' .. stream
end

-- Returns whether a session turn is addressed to a group. See sessions/lib/session.
local function is_addressed_to(group, fields)
  local name = string.sub(group, 2)
  local recipients = '*'
  local speaker = ''
  local AFTER_BODY = 5 -- Items 1 to 4 are the names and values of the header and body fields.
  for i = AFTER_BODY, #fields, 2 do
    if fields[i] == ENTRY_FIELD.RECIPIENTS then
      recipients = fields[i + 1]
    elseif fields[i] == ENTRY_FIELD.SPEAKER then
      speaker = fields[i + 1]
    end
  end
  return speaker ~= name
    and (recipients == '*' or string.find(recipients, ' ' .. name .. ' ', 1, true) ~= nil)
end

-- Returns whether a group may have a turn to read after `id`. Usually there is no later turn, or
-- only the group's own answer, and then no consumer needs to be woken.
local function may_have_next_turn(group, stream, id)
  local later = redis.pcall('XRANGE', stream_key(stream), '(' .. id, '+', 'COUNT', '2')
  if #later > 1 or #later == 1 and is_addressed_to(group, later[1][2]) then return true end
  -- If the session was resumed while the group held this turn, earlier ones are unread again.
  local session_key = KEYS[1] .. 'bus:session:' .. string.sub(stream, 3)
  return redis.pcall('HDEL', session_key, 'held:' .. string.sub(group, 2)) == 1
end

-- Removes entries from a group's in-flight records after XACK. `sizes` and `total` are passed to
-- remove_acknowledged. Returns true if this makes the next entry of a session or of an ordered
-- group available. `wakeups` is the number of consumers to wake for that entry, by default 1.
local function release_messages(group, stream, ids, sizes, total, wakeups)
  wakeups = wakeups or 1
  local members = {}
  local prefix = stream .. ' '
  for i = 1, #ids do
    members[i] = prefix .. ids[i]
  end
  redis.call('ZREM', KEYS[1] .. 'bus:in-flight:' .. group, unpack(members))
  local notes = KEYS[1] .. 'bus:delivery-notes:' .. group
  if redis.call('EXISTS', notes) == 1 then redis.call('HDEL', notes, unpack(members)) end
  if string.sub(stream, 1, 1) == LANE.EVENTS then return false end
  if is_session(stream) then
    return may_have_next_turn(group, stream, ids[1]) and mark_unread(group, stream, wakeups)
  end
  remove_acknowledged(group, stream, ids, sizes, total)
  local settings = get_group_settings(group)
  -- An ordered group gets one entry at a time. This entry is done, so make the next one available.
  return settings and settings.ordered and mark_unread(group, stream, wakeups)
end

-- Tells a session that one of its participants has failed to handle a turn.
local function record_dead_turn(group, stream, turn_id, turn_header, reason)
  local session_id = string.sub(stream, 3)
  record_if_question_failed(session_id, turn_header)
  record_failed_speaker(load_session(session_id), string.sub(group, 2), turn_id, reason)
end

-- Dead-letters an entry that a group holds. If `fields` is nil, the entry is read from the stream.
local function dead_letter_held(group, stream, id, attempts, reason, fields)
  if not fields then
    local entry = redis.call('XRANGE', stream_key(stream), id, id)[1]
    fields = entry and entry[2]
  end
  local lane, channel = string.match(stream, '^(.)(.*)$')
  if fields and lane ~= LANE.EVENTS then
    local header = fields[2]
    add_dead_letter(group, channel, lane, reason, attempts, fields)
    log_deliveries('dead', stream, group, { id }, { header }, reason)
    if is_session(stream) then record_dead_turn(group, stream, id, header, reason) end
  end
  redis.pcall('XACK', stream_key(stream), group, id)
  spend_work(10)
  release_messages(group, stream, { id }, fields and tostring(size_of(fields)) or '0')
end

return {
  stream_key = stream_key,
  is_addressed_to = is_addressed_to,
  release_messages = release_messages,
  record_dead_turn = record_dead_turn,
  dead_letter_held = dead_letter_held,
}
