--[[
bus/lib/receiver: hands entries to a consumer, and collects the reply of bus/ack_and_receive.

A `receiver` is the state of one call of that script:

  consumer    the consumer's name
  room        how many more messages the consumer can accept
  joins       whether this is the consumer's first call since it started
  prefetches  whether the consumer fetches messages before a handler is free for them
  hold_ms     the minimum visibility timeout for the delivered messages
  is_worker   whether the consumer is a worker rather than a client's subscription
  limits      how many messages a worker accepts, with a line for each group:
              "\n<want> <route> <want> ..."
  likely_group  the group that most likely has messages, see bus/lib/idle_groups
  batches     the entries for the reply
  receipts    the call's nonce, then the range of entry IDs in each batch. A retried call rebuilds
              its reply from them

An `inbox` is the state of one consumer group during that call:

  name          the group's name
  route_limits  " <route> <want> ...": how many deferred messages each listener takes
  head          the group's most urgent unread stream, if it has one
  due           the time of the group's next redelivery, if it has messages in flight
  stale         whether `head` and `due` must be read again
  has_delivered  whether this call has delivered any of the group's messages

bus/lib/listener_delivery explains routes and deferred messages.
]]
--- @import now from lib/clock
--- @import spend_work from lib/work
--- @import stream_key from bus/lib/acknowledge
--- @import split_fields from bus/lib/channel
--- @import get_group_settings from bus/lib/group
--- @import deferred_key from bus/lib/listener_delivery

-- Returns true if this delivery must not count towards the group's delivery limit yet. A prefetched
-- message may never reach a handler, so bus/start_deliveries counts the delivery when the handler
-- starts. A first delivery still counts at once, unless the limit is 1.
local function counts_later(receiver, group, attempt)
  if not receiver.prefetches then return false end
  local settings = get_group_settings(group)
  return attempt > 1 or (settings ~= nil and settings.deliveries == 1)
end

-- Adds entries to the reply. The reply is one flat list, because Redis would send each nested list
-- in its own packet.
local function add_batch(receiver, group, stream, attempt, entries, note)
  local FULL_WIDTH = 4
  local batches = receiver.batches
  local at = #batches + 1
  local width = BUS.COMPACT_WIDTH
  local bytes = 0
  for i = 1, #entries do
    local fields = entries[i][2]
    if fields[1] ~= ENTRY_FIELD.COMPACT then width = FULL_WIDTH end
  end
  if counts_later(receiver, group, attempt) then attempt = -attempt end
  batches[at] = string.format('%s %s %d %d %d', group, stream, attempt, #entries, width)
  if note and receiver.is_worker then
    batches[at] = string.format('%s %s%s %d', batches[at], note.state, note.tried, note.crashes)
    if note.task ~= '' then batches[at] = batches[at] .. ' ' .. note.task end
  end
  for i = 1, #entries do
    local id = entries[i][1]
    local fields = entries[i][2]
    batches[at + 1] = id
    if width == BUS.COMPACT_WIDTH then
      local message = fields[2]
      batches[at + 2] = message
      bytes = bytes + #message
    else
      local header, body, expires_at, channel = split_fields(fields)
      batches[at + 2] = header
      batches[at + 3] = expires_at .. ' ' .. channel
      batches[at + 4] = body
      bytes = bytes + #header + #body
    end
    at = at + width
  end
  spend_work(8 + 1.5 * #entries + bytes / WORK.BYTES_PER_UNIT)
end

-- Marks entries as held by the consumer. `deliveries` is their previous delivery count, by default
-- 0.
local function hold_entries(receiver, group, settings, stream, entries, deliveries)
  local MANY = 24
  local hold_ms = math.max(settings.visibility, receiver.hold_ms)
  local scored = {}
  local prefix = stream .. ' '
  local due = string.format('%d', now + hold_ms)
  for i = 1, #entries do
    scored[2 * i - 1] = due
    scored[2 * i] = prefix .. entries[i][1]
  end
  local held_key = KEYS[1] .. 'bus:in-flight:' .. group
  if #entries < MANY then
    redis.call('ZADD', held_key, unpack(scored))
  else
    -- Speed up this large insert. Redis stores a small ZSET as a flat list, which it scans for each
    -- new member. Briefly adding a member of over 64 bytes makes Redis switch to a skip list.
    local LONG = string.rep('-', 65)
    redis.call('ZADD', held_key, due, LONG, unpack(scored))
    redis.call('ZREM', held_key, LONG)
  end
  deliveries = deliveries or 0
  local uncounted = '0'
  if counts_later(receiver, group, deliveries + 1) then
    uncounted = '1'
    local key = stream_key(stream)
    local consumer = receiver.consumer
    for _, entry in ipairs(entries) do
      redis.call('XCLAIM', key, group, consumer, 0, entry[1], 'RETRYCOUNT', deliveries, 'JUSTID')
    end
  end
  -- Record the batch, so that a retried call can return it again. The first and last IDs are
  -- enough, because the consumer holds no other entries between them.
  local first_id = entries[1][1]
  local last_id = entries[#entries][1]
  local receipt = group .. ' ' .. prefix .. first_id .. ' ' .. last_id .. ' ' .. uncounted
  receiver.receipts[#receiver.receipts + 1] = receipt
  receiver.room = receiver.room - #entries
end

local function is_expired(fields)
  local AFTER_BODY = 5 -- Items 1 to 4 are the names and values of the header and body fields.
  for i = AFTER_BODY, #fields, 2 do
    if fields[i] == ENTRY_FIELD.EXPIRES then return now > (tonumber(fields[i + 1]) or 0) end
  end
  return false
end

-- Returns a function that gives the line of a receiver's `limits` for the nth group, or "". Only the
-- lines that are asked for are copied, since most groups are idle.
local function line_reader(limits)
  local starts = { 1 }
  return function(nth)
    for at = #starts, nth do
      starts[at + 1] = string.find(limits, '\n', starts[at] + 1, true) or #limits + 1
    end
    return string.sub(limits, starts[nth], starts[nth + 1] - 1)
  end
end

-- Reloads a group's most urgent unread stream (`head`) and its next redelivery time (`due`).
local function refresh(inbox)
  local first_held =
    redis.call('ZRANGE', KEYS[1] .. 'bus:in-flight:' .. inbox.name, '0', '0', 'WITHSCORES')
  inbox.due = tonumber(first_held[2])
  inbox.head = redis.call('ZRANGE', KEYS[1] .. 'bus:unread-index:' .. inbox.name, '0', '0')[1]
  inbox.stale = false
end

-- Finds the listeners that have free capacity and for which messages have been set aside. Returns a
-- list of {name, room}, where `room` is that free capacity, or nil if there are none.
local function routes_with_messages(inbox)
  local routes
  for name, want in string.gmatch(inbox.route_limits, ' (%w+) (%d+)') do
    if want ~= '0' and redis.call('EXISTS', deferred_key(inbox.name, name)) == 1 then
      routes = routes or {}
      routes[#routes + 1] = { name = name, room = tonumber(want) }
    end
  end
  return routes
end

return {
  add_batch = add_batch,
  hold_entries = hold_entries,
  is_expired = is_expired,
  line_reader = line_reader,
  refresh = refresh,
  routes_with_messages = routes_with_messages,
}
