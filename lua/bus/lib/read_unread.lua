--[[
bus/lib/read_unread: delivers the messages that a group has not read yet.

In these functions, `group` is a consumer group's name, and `settings` is the result of
get_group_settings in bus/lib/group.
]]
--- @import spend_work, work_left from lib/work
--- @import dead_letter_held, is_addressed_to from bus/lib/acknowledge
--- @import skip_read_entries from bus/lib/audience
--- @import read_limit, record_read, size_of from bus/lib/channel
--- @import change_counter, count_pending, unread_rank from bus/lib/group
--- @import is_session from bus/lib/is_session
--- @import add_batch, hold_entries, is_expired from bus/lib/receiver

-- Returns the new entries that have not expired; the others become dead letters.
local function drop_expired(group, stream, entries)
  local remaining = nil -- Only allocated once an expired entry is found.
  for i = 1, #entries do
    local entry = entries[i]
    local fields = entry[2]
    -- Check the length first, which is cheaper. An entry with an expiry time has at least three
    -- fields, so `fields` has more than four names and values.
    if #fields > 4 and is_expired(fields) then
      remaining = remaining or { unpack(entries, 1, i - 1) }
      dead_letter_held(group, stream, entry[1], 0, 'expired', fields)
    elseif remaining then
      remaining[#remaining + 1] = entry
    end
  end
  return remaining or entries
end

local function skip_broadcasts_for_others(group, stream, entries)
  if string.sub(stream, 2) ~= CHANNEL.BROADCAST then return entries end
  return skip_read_entries(group, stream, entries)
end

-- Reads a group's next turn in a session, skipping turns addressed to others. Returns a list of
-- zero or one entries, or nil if the work budget runs out first.
local function next_turn(receiver, group, key)
  while work_left() > 0 do
    local read = redis.pcall(
      'XREADGROUP',
      'GROUP',
      group,
      receiver.consumer,
      'COUNT',
      '1',
      'STREAMS',
      key,
      '>'
    )
    local entry = read and not read.err and read[1] and read[1][2][1]
    if not entry then return {} end
    if is_addressed_to(group, entry[2]) then return { entry } end
    redis.call('XACK', key, group, entry[1])
    spend_work(5 + size_of(entry[2]) / WORK.BYTES_PER_UNIT)
  end
end

-- Reads up to `amount` new entries of a stream that is not a session.
local function next_entries(receiver, group, stream, amount)
  -- stylua: ignore
  local read = redis.pcall(
    'XREADGROUP', 'GROUP', group, receiver.consumer, 'COUNT', string.format('%d', amount),
    'STREAMS', KEYS[1] .. 'bus:s:' .. stream, '>'
  )
  local entries = read and not read.err and read[1] and read[1][2] or {}
  record_read(group, stream, entries)
  return entries
end

-- Delivers new messages of a stream. Returns true if it is certain that the stream has left the index
-- of unread streams.
local function read_stream(receiver, group, settings, stream, amount)
  local key = KEYS[1] .. 'bus:s:' .. stream
  local unread_key = KEYS[1] .. 'bus:unread-index:' .. group
  local in_session = is_session(stream)
  local is_one_at_a_time = settings.ordered or in_session
  spend_work(6)
  if is_one_at_a_time then
    amount = 1 -- Deliver one entry at a time, and only if no earlier entry is pending.
    if count_pending(group, stream) ~= 0 then
      -- Stop reading this stream for now. It is marked as unread again when the pending entry is
      -- settled.
      redis.call('ZREM', unread_key, stream)
      return true
    end
  end
  local entries
  if in_session then
    entries = next_turn(receiver, group, key)
    if not entries then return end
  else
    if amount > 1 then amount = read_limit(string.sub(stream, 2), amount) end
    entries = next_entries(receiver, group, stream, amount)
  end
  local is_exhausted = #entries < amount
  entries = skip_broadcasts_for_others(group, stream, entries)
  -- An ordered stream or a session has nothing more to deliver until this entry is settled.
  local is_done = is_exhausted or (is_one_at_a_time and #entries > 0)
  if is_done then
    redis.call('ZREM', unread_key, stream)
  else
    redis.call('ZADD', unread_key, 'XX', unread_rank(stream), stream)
  end
  local read_count = #entries
  entries = drop_expired(group, stream, entries)
  -- Dropping an entry may mark the stream as unread again.
  is_done = is_done and #entries == read_count
  if #entries == 0 then return is_done end
  hold_entries(receiver, group, settings, stream, entries)
  add_batch(receiver, group, stream, 1, entries)
  change_counter(group, 'taken', #entries)
  return is_done
end

-- Delivers a group's unread messages, taking turns between its streams. `lane_end` is the highest
-- score to read from the index of unread streams, and so excludes lower priorities.
local function read_unread(receiver, group, settings, lane_end)
  local STREAMS_PER_PAGE = '8'
  local ENTRIES_PER_TURN = 32
  while receiver.room > 0 and work_left() > 0 do
    -- stylua: ignore
    local streams = redis.call(
      'ZRANGEBYSCORE', KEYS[1] .. 'bus:unread-index:' .. group, '-inf', lane_end, 'LIMIT', '0',
      STREAMS_PER_PAGE
    )
    local is_last_page = #streams < tonumber(STREAMS_PER_PAGE)
    for _, stream in ipairs(streams) do
      if receiver.room <= 0 or work_left() <= 0 then return end
      local amount = #streams > 1 and math.min(receiver.room, ENTRIES_PER_TURN) or receiver.room
      if not read_stream(receiver, group, settings, stream, amount) then is_last_page = false end
    end
    if is_last_page then return end
  end
end

return { read_unread = read_unread }
