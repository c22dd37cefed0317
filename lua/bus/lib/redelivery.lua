--[[
bus/lib/redelivery: takes messages back and delivers them again; the part of bus/ack_and_receive that few calls need.
]]
-- Keeps a due message where it is, if its consumer was extended or it is deferred for a listener of this one.
local function postpone(group, settings, member, holder, note)
  local DEFERRED_MS, moment = 10000, 0
  if holder ~= NOBODY then
    moment = extended_until(holder, settings)
  elseif
    note.route ~= ''
    and string.find(limits, ' ' .. note.route .. ' ', 1, true)
    and redis.call('ZSCORE', deferred_key(group, note.route), member)
  then
    moment = now + DEFERRED_MS
  end
  if moment <= now then return false end
  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, string.format('%.0f', moment), member)
  return true
end

-- Brings the note of a message up to date before it is delivered again, and the deliveries of its pending entry.
local function update_note(group, settings, stream, pending_entry, note)
  local member = stream .. ' ' .. pending_entry[1]
  if note.route ~= '' then redis.call('ZREM', deferred_key(group, note.route), member) end
  note.route = ''
  if is_worker and pending_entry[2] ~= NOBODY then
    pending_entry[4] = count_crash(note, pending_entry[4], settings.deliveries)
    redis.call(
      'XCLAIM',
      stream_key(stream),
      group,
      NOBODY,
      0,
      pending_entry[1],
      'RETRYCOUNT',
      pending_entry[4],
      'JUSTID'
    )
  elseif note.state == 'r' then
    note.state = '-'
  end
  write_note(group, member, note)
end

-- Delivers a message again that was returned, or not acknowledged in time; or makes a dead letter of it.
local function redeliver(group, settings, member)
  local stream, id = string.match(member, '^([^ ]+) (.+)$')
  local key = stream_key(stream)
  spend_work(6)
  local pending_entry = redis.pcall('XPENDING', key, group, id, id, 1)[1]
  if not pending_entry then
    redis.call('ZREM', KEYS[1] .. 'bus:in-flight:' .. group, member)
    return
  end
  local note = read_note(group, member)
  if postpone(group, settings, member, pending_entry[2], note) then return end
  update_note(group, settings, stream, pending_entry, note)
  if pending_entry[4] >= settings.deliveries then
    return dead_letter_held(group, stream, id, pending_entry[4], 'too many deliveries')
  end
  local entry = redis.call('XCLAIM', key, group, consumer, 0, id)[1]
  if not entry or not entry[2] then
    redis.call('XACK', key, group, id)
    return release_messages(group, stream, { id }, '0')
  end
  if is_expired(entry[2]) then
    return dead_letter_held(group, stream, id, pending_entry[4], 'expired', entry[2])
  end
  hold_entries(group, settings, stream, { entry }, pending_entry[4])
  add_batch(group, stream, pending_entry[4] + 1, { entry }, note)
  change_counter(group, 'again', 1)
end

local function redeliver_due(group, settings)
  local PAGE, key, moment = 32, KEYS[1] .. 'bus:in-flight:' .. group, string.format('%d', now)
  while left > 0 and work_left > 0 do
    local due = redis.call('ZRANGEBYSCORE', key, '-inf', moment, 'LIMIT', 0, math.min(left, PAGE))
    if #due == 0 then return end
    for _, member in ipairs(due) do
      if work_left > 0 then redeliver(group, settings, member) end
    end
  end
end

-- Delivers deferred messages of all lanes up to `lane_end`.
local function read_deferred(group, settings, lane_end, routes)
  for _, route in ipairs(routes) do
    local key, most = deferred_key(group, route.name), math.min(left, route.left)
    for _, member in
      ipairs(
        most > 0 and redis.call('ZRANGEBYSCORE', key, '-inf', lane_end, 'LIMIT', 0, most) or {}
      )
    do
      if work_left <= 0 then return end
      redis.call('ZREM', key, member)
      route.left = route.left - 1
      if read_note(group, member).route == route.name then redeliver(group, settings, member) end
    end
  end
end

-- Makes all that a consumer of this name held due at once: it has crashed and joined again. Its streams are
-- found among the messages that are due last; what that misses is due after its visibility time.
local function release_previous(group)
  local held, streams = KEYS[1] .. 'bus:in-flight:' .. group, {}
  redis.call('HSET', KEYS[1] .. 'bus:consumers:' .. group, consumer, string.format('%.0f', now))
  for _, member in ipairs(redis.call('ZRANGE', held, -2000, -1)) do
    streams[string.match(member, '^[^ ]+')] = true
  end
  for stream in pairs(streams) do
    local pending = redis.pcall('XPENDING', stream_key(stream), group, '-', '+', 1000, consumer)
    for _, pending_entry in ipairs(pending.err and {} or pending) do
      redis.call('ZADD', held, 'XX', '0', stream .. ' ' .. pending_entry[1])
    end
  end
end

-- Returns a time in the past that sorts as the entries of a stream do, so that returned ones keep their order.
local function due_in_order(id)
  local ms, number = string.match(id, '^(%d+)-(%d+)$')
  return string.format(
    '%.4f',
    math.min(tonumber(ms), now) - 1 + math.min(tonumber(number), 2047) / 2048
  )
end

-- Settles an entry that this consumer holds. A consumer that was delivered the same entry again while it still handles
-- it has both: the verdict on the earlier delivery must not affect the later one.
local function return_message(verdict, group, stream, how, id, attempt)
  local delay, reason = string.match(how, '^(%d+) (.*)$')
  local pending_entry = redis.pcall('XPENDING', stream_key(stream), group, id, id, 1)[1]
  local settings = get_group_settings(group)
  if not pending_entry or pending_entry[2] ~= consumer or not settings then return end
  if pending_entry[4] ~= attempt and not (verdict == 'r' and pending_entry[4] == attempt - 1) then
    return
  end
  local key, member, moment =
    stream_key(stream), stream .. ' ' .. id, string.format('%.0f', now + delay)
  if verdict == 's' then return begin_suspect(group, member) end
  if verdict == 'x' then return drop_held(group, stream, id, reason) end
  if verdict == 'r' or verdict == 'p' then
    redis.call('XCLAIM', key, group, NOBODY, 0, id, 'RETRYCOUNT', attempt - 1, 'JUSTID')
    redis.call(
      'ZADD',
      KEYS[1] .. 'bus:in-flight:' .. group,
      delay == '0' and due_in_order(id) or moment,
      member
    )
    if verdict == 'p' then return defer(group, member, reason) end
    return add_markers(group, 1)
  end
  if verdict == 'd' then
    return dead_letter_held(
      group,
      stream,
      id,
      pending_entry[4],
      reason ~= '' and reason or 'rejected'
    )
  end
  change_counter(group, 'nacked', 1)
  if pending_entry[4] >= settings.deliveries then
    return dead_letter_held(
      group,
      stream,
      id,
      pending_entry[4],
      reason ~= '' and reason or 'too many deliveries'
    )
  end
  redis.call('XCLAIM', key, group, NOBODY, 0, id, 'JUSTID')
  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, moment, member)
end
