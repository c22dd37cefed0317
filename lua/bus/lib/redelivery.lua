--[[
bus/lib/redelivery: takes messages back from a consumer, and delivers them again.

A `member` identifies a message as "<stream> <entry ID>", as in ZSET bus:in-flight:<group>. A `note`
records whether a message is suspected of crashing workers, and which listener (`route`) it is
reserved for. See bus/lib/listener_delivery.
]]
--- @import now, now_text from lib/clock
--- @import detect_outage from lib/outage
--- @import spend_work, work_left from lib/work
--- @import dead_letter_held, record_dead_turn, release_messages from bus/lib/acknowledge
--- @import stream_key from bus/lib/acknowledge
--- @import await_task from bus/lib/await_task
--- @import size_of from bus/lib/channel
--- @import log_deliveries from bus/lib/delivery_log
--- @import LANE_RANK, add_markers, change_counter, get_group_settings from bus/lib/group
--- @import is_session from bus/lib/is_session
--- @import add_expiring_marker, deferred_key, extended_until from bus/lib/listener_delivery
--- @import NOTES_MS, read_note, write_note from bus/lib/listener_delivery
--- @import find_holder from bus/lib/pending_entry
--- @import add_batch, hold_entries, is_expired from bus/lib/receiver
--- @import last_stall_ms from durability/lib/last_stall
--- @import load_session, note_unhandled from sessions/lib/session

-- Records in `note` that a consumer crashed while it held a message, and returns the message's new
-- delivery count. The count is kept below `deliveries_max`, so that the message is not
-- dead-lettered for a crash that another message may have caused. It is blamed only if it crashes a
-- worker while running alone.
local function count_crash(note, deliveries, deliveries_max)
  if note.state == SUSPICION.NONE then
    note.crashes = note.crashes + 1
    if note.crashes >= CRASHES.SUSPECT then note.state = SUSPICION.SUSPECT end
  else
    deliveries = deliveries - 1
    -- A suspect that waited for its turn starts afresh, as in tasks/lib/release_claim.
    if note.state == SUSPICION.SUSPECT and note.crashes < CRASHES.SUSPECT + CRASHES.SHARED_MAX then
      note.crashes = CRASHES.SUSPECT
    end
    if note.state == SUSPICION.RUNS_ALONE then note.state = SUSPICION.CRASHED_ALONE end
    if note.state == SUSPICION.RUNS_SHARED then
      note.crashes = note.crashes + 1
      note.state = SUSPICION.SUSPECT
    end
  end
  return math.max(0, math.min(deliveries, deliveries_max - 1))
end

local outage_grace_ends_ms -- read once for each call, and only if a message is due

-- Consumers cannot extend their visibility timeouts while Redis is stalled or away, so they get a
-- grace period afterwards. Returns the time at which that period ends. After a stall it lasts one
-- visibility timeout, clamped to 5 to 30 seconds, so that recurring stalls cannot postpone a
-- redelivery indefinitely.
local function end_of_grace(settings)
  local GRACE_MIN_MS = 5000
  local GRACE_MAX_MS = 30000
  if not outage_grace_ends_ms then
    detect_outage()
    outage_grace_ends_ms = now + redis.call('PTTL', KEYS[1] .. 'reclaim-grace')
  end
  local after_stall_ms = math.max(GRACE_MIN_MS, math.min(settings.visibility, GRACE_MAX_MS))
  return math.max(last_stall_ms() + after_stall_ms, outage_grace_ends_ms)
end

-- Postpones a due redelivery and returns true in either of these cases:
-- - A consumer holds the message, and its visibility timeout was extended or Redis just stalled.
-- - The message waits for a specific listener, and the calling worker has that listener.
local function postpone(route_limits, group, settings, member, holder, note)
  local moment = 0
  if holder ~= CONSUMER.NOBODY then
    moment = math.max(extended_until(holder, settings), end_of_grace(settings))
  elseif
    note.route ~= ''
    and string.find(route_limits, ' ' .. note.route .. ' ', 1, true)
    and redis.call('ZSCORE', deferred_key(group, note.route), member)
  then
    moment = now + BUS.DEFERRED_MS
  end
  if moment <= now then return false end
  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, string.format('%.0f', moment), member)
  return true
end

-- Redelivers a returned or timed-out message, or dead-letters it if it has expired or has no
-- deliveries left. A message that was set aside for a specific listener keeps waiting if the
-- calling worker has that listener (according to `route_limits`).
local function redeliver(receiver, group, settings, member, route_limits)
  local stream, id = string.match(member, '^([^ ]+) (.+)$')
  local key = stream_key(stream)
  spend_work(6)
  local holder, deliveries = find_holder(key, group, id)
  if not holder then
    redis.call('ZREM', KEYS[1] .. 'bus:in-flight:' .. group, member)
    return
  end
  local note = read_note(group, member)
  if postpone(route_limits, group, settings, member, holder, note) then return end

  if note.route ~= '' then redis.call('ZREM', deferred_key(group, note.route), member) end
  note.route = ''
  if receiver.is_worker and holder ~= CONSUMER.NOBODY then
    deliveries = count_crash(note, deliveries, settings.deliveries)
    redis.call('XCLAIM', key, group, CONSUMER.NOBODY, 0, id, 'RETRYCOUNT', deliveries, 'JUSTID')
  elseif note.state == SUSPICION.RUNS_ALONE or note.state == SUSPICION.RUNS_SHARED then
    note.state = SUSPICION.NONE
  end
  write_note(group, member, note)

  if deliveries >= settings.deliveries then
    return dead_letter_held(group, stream, id, deliveries, 'too many deliveries')
  end
  local entry = redis.call('XCLAIM', key, group, receiver.consumer, 0, id)[1]
  local fields = entry and entry[2]
  if not fields then -- the entry was deleted
    redis.call('XACK', key, group, id)
    return release_messages(group, stream, { id }, '0')
  end
  if note.task == '' and is_expired(fields) then
    return dead_letter_held(group, stream, id, deliveries, 'expired', fields)
  end
  hold_entries(receiver, group, settings, stream, { entry }, deliveries)
  add_batch(receiver, group, stream, deliveries + 1, { entry }, note)
  change_counter(group, 'again', 1)
end

local function redeliver_due(receiver, group, settings, route_limits)
  local PAGE = 32
  local key = KEYS[1] .. 'bus:in-flight:' .. group
  while receiver.room > 0 and work_left() > 0 do
    local due =
      redis.call('ZRANGEBYSCORE', key, '-inf', now_text, 'LIMIT', 0, math.min(receiver.room, PAGE))
    if #due == 0 then return end
    for _, member in ipairs(due) do
      if work_left() > 0 then redeliver(receiver, group, settings, member, route_limits) end
    end
  end
end

-- Delivers the messages that were set aside for the listeners in `routes`. `lane_end` is the
-- highest score to read, and so excludes lower priorities.
local function read_deferred(receiver, group, settings, lane_end, routes)
  for _, route in ipairs(routes) do
    local key = deferred_key(group, route.name)
    local most = math.min(receiver.room, route.room)
    local members = {}
    if most > 0 then
      members = redis.call('ZRANGEBYSCORE', key, '-inf', lane_end, 'LIMIT', 0, most)
    end
    for _, member in ipairs(members) do
      if work_left() <= 0 then return end
      redis.call('ZREM', key, member)
      route.room = route.room - 1
      if read_note(group, member).route == route.name then
        redeliver(receiver, group, settings, member, '')
      end
    end
  end
end

-- When a consumer restarts, makes the messages that it held before due for immediate redelivery. To
-- limit the work, this searches only the streams that the last 2,000 in-flight messages belong to.
-- A message that is missed is redelivered after its visibility timeout.
local function release_previous(receiver, group)
  local held = KEYS[1] .. 'bus:in-flight:' .. group
  local streams = {}
  redis.call('HSET', KEYS[1] .. 'bus:consumers:' .. group, receiver.consumer, now_text)
  for _, member in ipairs(redis.call('ZRANGE', held, -2000, -1)) do
    streams[string.match(member, '^[^ ]+')] = true
  end
  for stream in pairs(streams) do
    local pending =
      redis.pcall('XPENDING', stream_key(stream), group, '-', '+', 1000, receiver.consumer)
    for _, pending_entry in ipairs(pending.err and {} or pending) do
      redis.call('ZADD', held, 'XX', '0', stream .. ' ' .. pending_entry[1])
    end
  end
end

-- Returns the redelivery time for a message that a consumer gives back. The time is in the past, so
-- the message is due at once. It is derived from the entry ID, so the messages keep their order.
local function due_in_order(id)
  local ms, number = string.match(id, '^(%d+)-(%d+)$')
  local fraction = math.min(tonumber(number), 2047) / 2048
  return string.format('%.4f', math.min(tonumber(ms), now) - 1 + fraction)
end

-- Sets a message aside for one specific listener. `target` is "<route> <tried>", see
-- bus/lib/listener_delivery.
local function defer(group, member, target)
  local note = read_note(group, member)
  note.route, note.tried = string.match(target, '^(%w*)[^ ]* ?([%w,]*)')
  local lane, ms, number = string.match(member, '^(.)[^ ]* (%d+)%-(%d+)$')
  -- Events have no priority of their own, so they rank as normal messages.
  local lane_rank = LANE_RANK[lane] or LANE_RANK[LANE.NORMAL]
  local rank = lane_rank + tonumber(ms) * 1000 + math.min(tonumber(number), 999)
  redis.call('ZADD', deferred_key(group, note.route), string.format('%.0f', rank), member)
  redis.call('PEXPIRE', deferred_key(group, note.route), NOTES_MS)
  write_note(group, member, note)
  add_expiring_marker(group .. '|' .. note.route)
end

-- Returns whether a turn may have been stopped by a cancel that a retry has lifted since then.
local function is_resumed(session, name, id, header, has_failed)
  if session.state ~= 'open' then return false end
  local key = KEYS[1] .. 'bus:session:' .. session.id
  if redis.call('HGET', key, 'held:' .. name) == id then
    return redis.call('HDEL', key, 'held:' .. name) == 1
  end
  -- If this owner or job is still cancelled, the session is about to be closed.
  return not has_failed
    and string.find(header, ',"q":"' .. session.owner .. '"', 1, true)
    and string.find(header, ',"j":"' .. session.job .. '"', 1, true)
end

-- Ends the delivery of an entry without an acknowledgement and without a dead letter.
local function drop_held(group, stream, id, reason, has_failed)
  local RETRY_MS = 500
  local entry = redis.call('XRANGE', stream_key(stream), id, id)[1]
  local fields = entry and entry[2] or {}
  local header = fields[2] or ''
  local session = is_session(stream) and load_session(string.sub(stream, 3))
  if session and is_resumed(session, string.sub(group, 2), id, header, has_failed) then
    return await_task(group, stream, id, '', string.format('%.0f', now + RETRY_MS))
  end
  -- Leave out the task's error. The message is deleted now, so an erase could not tell whose it is.
  local logged = has_failed and string.match(reason, 'task %w+ [%l ]+') or reason
  log_deliveries('dropped', stream, group, { id }, { header }, logged)
  if session then note_unhandled(session, string.sub(group, 2), id) end
  if session and has_failed then record_dead_turn(group, stream, id, header, reason) end
  redis.call('XACK', stream_key(stream), group, id)
  release_messages(group, stream, { id }, tostring(size_of(fields)))
end

-- Returns whether the consumer still holds this delivery of an entry. The same consumer may have
-- received the entry again, and settling the earlier delivery must not affect the later one.
local function may_settle(receiver, kind, group, stream, id, attempt)
  local holder, deliveries = find_holder(stream_key(stream), group, id)
  if holder ~= receiver.consumer or not get_group_settings(group) then return false end
  -- A consumer may return a prefetched message before that delivery was counted. The stored count
  -- is then one less than `attempt`.
  return deliveries == attempt or (kind == SETTLEMENT.RETURN and deliveries == attempt - 1)
end

-- Applies a consumer's decision about a message other than an acknowledgement, such as to return or
-- reject it. `kind` is a SETTLEMENT, and `detail` is "<delay_ms> <reason>".
local function return_message(receiver, kind, group, stream, detail, id, attempt)
  if not may_settle(receiver, kind, group, stream, id, attempt) then return end
  local delay_ms, reason = string.match(detail, '^(%d+) (.*)$')
  local key = stream_key(stream)
  local member = stream .. ' ' .. id
  local due = string.format('%.0f', now + delay_ms)
  local SUSPICION_AFTER = {
    [SETTLEMENT.RUN_ALONE] = SUSPICION.RUNS_ALONE,
    [SETTLEMENT.RUN_SHARED] = SUSPICION.RUNS_SHARED,
  }
  if SUSPICION_AFTER[kind] then
    local note = read_note(group, member)
    note.state = SUSPICION_AFTER[kind]
    return write_note(group, member, note)
  end
  if string.find(SETTLEMENT.DROP .. SETTLEMENT.TASK_FAILED, kind, 1, true) then
    return drop_held(group, stream, id, reason, kind == SETTLEMENT.TASK_FAILED)
  end
  if kind == SETTLEMENT.AWAIT_TASK then return await_task(group, stream, id, reason, due) end
  if kind == SETTLEMENT.RETURN or kind == SETTLEMENT.DEFER then
    if delay_ms == '0' then due = due_in_order(id) end
    redis.call('XCLAIM', key, group, CONSUMER.NOBODY, 0, id, 'RETRYCOUNT', attempt - 1, 'JUSTID')
    redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, due, member)
    if kind == SETTLEMENT.DEFER then return defer(group, member, reason) end
    return add_markers(group, 1)
  end
  if reason == '' then reason = nil end
  if kind == SETTLEMENT.DEAD_LETTER then
    return dead_letter_held(group, stream, id, attempt, reason or 'rejected')
  end
  change_counter(group, 'nacked', 1)
  if attempt >= get_group_settings(group).deliveries then
    return dead_letter_held(group, stream, id, attempt, reason or 'too many deliveries')
  end
  redis.call('XCLAIM', key, group, CONSUMER.NOBODY, 0, id, 'JUSTID')
  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, due, member)
end

-- Rebuilds the reply for a retried call. `receipts` lists the ID ranges that the original call
-- delivered. Messages that the consumer no longer holds are left out.
local function repeat_reply(receiver, receipts)
  local WANT_MAX = 500
  local RECEIPT = '\n([^ ]+) ([^ ]+) ([^ ]+) ([^ ]+) ([^\n]+)'
  for group, stream, first_id, last_id, uncounted in string.gmatch(receipts, RECEIPT) do
    local key = stream_key(stream)
    local held = redis.call('XPENDING', key, group, first_id, last_id, WANT_MAX, receiver.consumer)
    for _, pending_entry in ipairs(held) do
      local id, _, _, deliveries = unpack(pending_entry)
      local entry = redis.call('XRANGE', key, id, id)[1]
      local note = read_note(group, stream .. ' ' .. id)
      if entry then
        add_batch(receiver, group, stream, deliveries + tonumber(uncounted), { entry }, note)
      end
    end
  end
end

return {
  redeliver_due = redeliver_due,
  read_deferred = read_deferred,
  release_previous = release_previous,
  return_message = return_message,
  repeat_reply = repeat_reply,
}
