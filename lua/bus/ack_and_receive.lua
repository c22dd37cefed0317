--[[
bus/ack_and_receive: settles a consumer's messages and delivers more, in one round trip.

To settle a message is to report what became of it, for example to acknowledge or return it. A lane
is a message priority. bus/lib/listener_delivery explains routes and deferred messages.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  consumer  the consumer's name, which stays the same after a restart
ARGV[2]  nonce     a unique ID for this call, which a retry after a lost reply must reuse
ARGV[3]  want      the maximum number of messages to deliver, from 0 to 500
ARGV[4]  join      1 in the first call of a process, otherwise 0. With 1, the messages that the
                   consumer held before its restart are redelivered at once. The digit may be
                   followed by RECEIVE_MODE.PREFETCH, or by a minimum visibility timeout in
                   milliseconds
ARGV[5]  groups    the consumer groups to read, separated by spaces, in order of preference. A
                   worker appends further lines, which are described below.
ARGV[6...] settlements  any number of settlements. Each covers entries of one group and one stream,
                        and consists of these values:
         kind      what to do with the entries, as a SETTLEMENT code
         group     the group's name
         stream    <lane><channel>, see bus/lib/channel
         detail    for ACK, the total size of the headers and bodies in bytes. For other kinds,
                   "<delay_ms> <reason>". For DEFER, the reason is "<route> <tried>".
         numbers   one number per entry, separated by spaces. For ACK, this is the entry's size in
                   bytes. For other kinds, it is the `attempt` with which the entry was delivered.
         amount    the number of entry IDs that follow, from 1 to 500. For a session turn, pass
                   "<entry ID> <message ID>" as the ID.
last     cursor    "" for the first call, then the cursor that the previous call returned. Keep the
                   other arguments the same.

Returns  {cursor} if the call used up its work budget before it could deliver messages; otherwise
         {"", batches, next_due_ms, more, missing}
         batches      the delivered messages, as one flat list in the format below
         next_due_ms  the time until the next redelivery is due, or -1 if none is pending
         more         1 if more messages may be available right now, otherwise 0
         missing      the requested groups that do not exist

A worker's second line in `groups` is 1 to interrupt its own blocking wait for messages, or 0 not
to. One line per group follows, in the form "<want> <route> <want> ...". The first number is how
many of the group's messages the worker accepts. Each pair after it names a listener, and how many
deferred messages the worker accepts for that listener.

Each batch in the reply begins with "<group> <stream> <attempt> <amount> <width>". For a worker,
" <state><tried>" of bus/lib/listener_delivery may follow. Then come `width` values for each of
`amount` entries:

  2  id, "<header>\n<body>"
  4  id, header, "<expires_ms or nothing> <channel, if it was requeued>", body

A stream that begins with LANE.EVENTS holds events, with the text of lib/event as the body. Its
topic bus.gap says that some events were missed.

An acknowledgement counts once for each group and entry, even when it comes late and another
consumer has got the entry by now. Any other settlement is ignored unless the consumer still holds
the entry from the same delivery. Messages are delivered in this order: critical, redelivered,
normal, low priority. Streams of one lane take turns.

In a session or an ordered group, an acknowledgement makes the next entry available. The same call
can deliver that entry. If it does not, it wakes an idle consumer.

A consumer that prefetches gets 100 ms more visibility timeout. The first delivery of a prefetched
message counts towards the group's delivery limit immediately, unless that limit is 1. Any other
prefetched delivery has a negative `attempt`. It only counts once bus/start_deliveries reports that
a handler has the message.

coordq/fleet/bus/calls/receive.py builds the arguments and parses the reply by position.
]]
--- @import now, now_text from lib/clock
--- @import set_work_left, spend_work, work_left from lib/work
--- @import release_messages, stream_key from bus/lib/acknowledge
--- @import continue_announcement from bus/lib/announcement
--- @import parse_numbers, size_of, write_channels from bus/lib/channel
--- @import read_events from bus/lib/event_messages
--- @import LANE_RANK, add_markers, change_counter, get_group_settings from bus/lib/group
--- @import write_counters from bus/lib/group
--- @import find_idle_groups from bus/lib/idle_groups
--- @import is_session from bus/lib/is_session
--- @import add_expiring_marker from bus/lib/listener_delivery
--- @import read_unread from bus/lib/read_unread
--- @import line_reader, refresh, routes_with_messages from bus/lib/receiver
--- @import read_deferred, redeliver_due, release_previous, repeat_reply from bus/lib/redelivery
--- @import return_message from bus/lib/redelivery
--- @import select_groups from bus/lib/select_groups

-- Redis allows this write even when out of memory, and then allows the script's later writes too.
-- Acknowledgements must get through, because they free memory.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')

local function receive_events(...)
  return read_events(...)
end

local function select_urgent_groups(...)
  return select_groups(...)
end

-- The {group, stream} of each session or ordered stream whose next entry has become available
-- through an acknowledgement in this call. No consumer has been woken for these entries yet.
local unblocked = {}

-- Wakes a consumer for each unblocked stream that this call has not read itself.
local function wake_for_unblocked()
  for _, pair in ipairs(unblocked) do
    local group, stream = unpack(pair)
    if redis.call('ZSCORE', KEYS[1] .. 'bus:unread-index:' .. group, stream) then
      add_markers(group, 1)
    end
  end
end

-- Acknowledges stream entries for a group. Normally all of them are still pending. If XACK reports
-- fewer, the entries that are no longer in flight are skipped, so that no entry is counted twice.
local function acknowledge(group, stream, ids, sizes, total)
  if redis.pcall('XACK', stream_key(stream), group, unpack(ids)) ~= #ids then
    local held = {}
    local held_sizes = {}
    local seen = {}
    local size_at = parse_numbers(sizes)
    for i, id in ipairs(ids) do
      if
        not seen[id]
        and redis.call('ZSCORE', KEYS[1] .. 'bus:in-flight:' .. group, stream .. ' ' .. id)
      then
        seen[id] = true
        held[#held + 1] = id
        held_sizes[#held_sizes + 1] = size_at[i] or 0
      end
    end
    if #held == 0 then return end
    ids = held
    sizes = table.concat(held_sizes, ' ')
    total = nil
  end
  local NO_WAKEUPS = 0
  if release_messages(group, stream, ids, sizes, total, NO_WAKEUPS) then
    unblocked[#unblocked + 1] = { group, stream }
  end
  change_counter(group, 'handled', #ids)
end

-- Returns the entry ID from `name`, which identifies a session turn as "<entry ID> <message ID>".
-- Returns nil if the entry now holds another message, because Redis lost the turn and reused the
-- ID.
local function entry_of_turn(stream, name)
  local id, message_id = string.match(name, '^(%S+) ?(%w*)')
  local entry = redis.pcall('XRANGE', stream_key(stream), id, id)[1]
  if not entry then return id end
  local fields = entry[2]
  spend_work(2 + size_of(fields) / WORK.BYTES_PER_UNIT)
  -- A message header begins with {"i":"<id>".
  return string.sub(fields[2], 7, 6 + #message_id) == message_id and id or nil
end

-- Applies the consumer's acknowledgements and other settlements. Returns "" when all are done. If
-- the work budget runs out first, returns the cursor "<index in ARGV> <entries done>".
local function settle_all(receiver, cursor)
  local FIELDS_BEFORE_IDS = 6
  local at, done = string.match(cursor, '^(%d+) (%d+)$')
  at = tonumber(at or ARG_INDEX.settlements)
  done = tonumber(done or 0)
  while at <= #ARGV do
    local ids_at = at + FIELDS_BEFORE_IDS
    local kind, group, stream, detail, numbers, amount = unpack(ARGV, at, ids_at - 1)
    amount = tonumber(amount)
    spend_work(15)
    local are_turns = is_session(stream)
    if kind == SETTLEMENT.ACK and not are_turns then
      acknowledge(group, stream, { unpack(ARGV, ids_at, ids_at + amount - 1) }, numbers, detail)
      done = amount
      spend_work(0.7 * amount)
    else
      local attempts = parse_numbers(numbers)
      while done < amount and work_left() > 0 do
        local id = ARGV[ids_at + done]
        local attempt = attempts[done + 1] or 0
        if are_turns then id = entry_of_turn(stream, id) end
        if id and kind == SETTLEMENT.ACK then
          -- A session keeps its turns after they are acknowledged, so no bytes are freed.
          acknowledge(group, stream, { id }, '0')
        elseif id then
          return_message(receiver, kind, group, stream, detail, id, attempt)
        end
        done = done + 1
        spend_work(8)
      end
    end
    if done == amount then
      at = ids_at + amount
      done = 0
    end
    if work_left() <= 0 then return at .. ' ' .. done end
  end
  return ''
end

-- Prepares to read from the named consumer groups. Returns a state table for each existing group
-- (an "inbox", see bus/lib/receiver), the names of the groups that do not exist, and whether any
-- group was left out. With `skips_idle`, a worker's idle groups may be left out.
local function open_inboxes(receiver, names, skips_idle)
  local WANT_MAX = 500
  local PREFETCH_MS = 100
  local inboxes = {}
  local missing = {}
  local idle = skips_idle and receiver.is_worker and find_idle_groups(names, receiver.likely_group)
    or {}
  local line_of = line_reader(receiver.limits)
  for nth, name in ipairs(names) do
    local settings = not idle[name] and get_group_settings(name)
    if settings then
      local want, route_limits = string.match(line_of(nth), '(%d+)(.*)')
      if receiver.prefetches then settings.visibility = settings.visibility + PREFETCH_MS end
      inboxes[#inboxes + 1] = {
        name = name,
        settings = settings,
        stale = true,
        room = tonumber(want or WANT_MAX),
        is_wanted = want ~= '0',
        route_limits = route_limits or '',
      }
    elseif not idle[name] then
      missing[#missing + 1] = name
    end
  end
  return inboxes, missing, next(idle) ~= nil
end

-- Records the consumer's heartbeat. Returns whether the consumer has just started, or is unknown.
local function record_heartbeat(receiver, group_names)
  local key = KEYS[1] .. 'bus:consumer-heartbeats'
  if receiver.is_worker and group_names == '' then
    -- An unknown worker stays unknown until a call names the groups that it has to register with.
    redis.call('ZADD', key, 'XX', now_text, receiver.consumer)
    return false
  end
  return redis.call('ZADD', key, now_text, receiver.consumer) == 1 or receiver.joins
end

-- Registers the consumer with its groups. If the consumer is new, any messages still held under its
-- name become due for redelivery.
local function register_consumer(receiver, inboxes, is_new)
  local ALL_IDLE = 500
  local consumer = receiver.consumer
  if is_new then
    redis.call('DEL', KEYS[1] .. 'bus:consumer-extended:' .. consumer)
    for _, inbox in ipairs(inboxes) do
      release_previous(receiver, inbox.name)
    end
  end
  if receiver.prefetches and receiver.room == 0 and inboxes[1] then
    local group = inboxes[1].name
    redis.call('HSETNX', KEYS[1] .. 'bus:consumers:' .. group, consumer, now_text)
    -- A consumer signals that it is leaving with join=1 and want=0. Wake the group's other
    -- consumers, so that they take over its messages.
    if receiver.joins then add_markers(group, ALL_IDLE) end
  end
end

-- Calls `deliver` for one group, limited by the free capacity of both the consumer and the group.
local function receive_from(receiver, inbox, deliver, ...)
  local total_room = receiver.room
  local offered = math.min(total_room, inbox.room)
  if offered <= 0 then return end
  receiver.room = offered
  deliver(receiver, inbox.name, inbox.settings, ...)
  local taken = offered - receiver.room
  receiver.room = work_left() > 0 and total_room - taken or 0
  inbox.room = inbox.room - taken
  inbox.stale = true
  if taken > 0 then inbox.has_delivered = true end
end

-- Delivers a group's messages of one priority (lane). `lane_end` is the upper bound of that lane's
-- scores, see LANE_RANK. Messages that were set aside for a specific listener come first, because
-- they are older than the unread messages.
local function receive_lane(receiver, inbox, lane, lane_end)
  if inbox.routes then receive_from(receiver, inbox, read_deferred, lane_end, inbox.routes) end
  if inbox.stale then refresh(inbox) end
  if not inbox.head then return end
  local head_rank = LANE_RANK[string.sub(inbox.head, 1, 1)] or 0
  if head_rank <= LANE_RANK[lane] then receive_from(receiver, inbox, read_unread, lane_end) end
end

local function receive_by_priority(receiver, inboxes)
  local CRITICAL_END = string.format('(%d', LANE_RANK[LANE.NORMAL])
  local NORMAL_END = string.format('(%d', LANE_RANK[LANE.LOW])
  for _, inbox in ipairs(inboxes) do
    if receiver.room > 0 and inbox.due then inbox.routes = routes_with_messages(inbox) end
    receive_lane(receiver, inbox, LANE.CRITICAL, CRITICAL_END)
  end
  for _, inbox in ipairs(inboxes) do
    if inbox.due and inbox.due <= now then
      receive_from(receiver, inbox, redeliver_due, inbox.route_limits)
    end
  end
  for _, inbox in ipairs(inboxes) do
    receive_lane(receiver, inbox, LANE.NORMAL, NORMAL_END)
    if inbox.settings.wants_events then receive_from(receiver, inbox, receive_events) end
  end
  for _, inbox in ipairs(inboxes) do
    receive_lane(receiver, inbox, LANE.LOW, '+inf')
  end
end

-- Delivers messages, and records which ones, so that a retried call can return the same messages.
--
-- If a publisher has not yet notified all groups of a message, this function first notifies some
-- more of them (see bus/lib/announcement). Returns true if such notifications may bring this
-- consumer more messages. `has_other_groups` says whether it has groups that are not in `inboxes`.
local function receive_all(receiver, inboxes, has_other_groups)
  local more = false
  local announcements = receiver.room > 0 and redis.call('HKEYS', KEYS[1] .. 'bus:announcements')
  if announcements and #announcements > 0 then
    local is_done = continue_announcement(announcements[1])
    more = not is_done or #announcements > 1 or has_other_groups
    set_work_left(math.max(work_left(), 100)) -- Keep some budget for this consumer's messages.
  end
  local busy = {}
  for _, inbox in ipairs(inboxes) do
    refresh(inbox)
    if inbox.head or inbox.due or inbox.settings.wants_events then busy[#busy + 1] = inbox end
  end
  if #busy > 0 then receive_by_priority(receiver, busy) end
  if #receiver.receipts > 1 then
    local key = KEYS[1] .. 'bus:last-receive:' .. receiver.consumer
    redis.call('SET', key, table.concat(receiver.receipts, '\n'), 'PX', 'REPEAT.WINDOW_MS')
  end
  return more
end

-- Wakes other consumers for the messages that this consumer had no capacity for. Returns whether
-- this consumer should fetch again.
local function pass_on_rest(receiver, inbox)
  local left_unread = inbox.head and (receiver.room <= 0 or inbox.room <= 0)
  if left_unread then add_markers(inbox.name, 1) end
  if not inbox.is_wanted then return false end
  local routes = inbox.routes and routes_with_messages(inbox)
  if routes then
    for _, route in ipairs(routes) do
      add_expiring_marker(inbox.name .. '|' .. route.name)
    end
    return true
  end
  return left_unread or (inbox.room <= 0 and inbox.settings.wants_events)
end

-- Deletes the wake-ups of the groups that a worker has just emptied. After a message to many of its
-- groups, each one would otherwise wake it again for nothing.
local function drop_spent_markers(receiver, inboxes)
  if not receiver.is_worker or #inboxes < 2 then return end
  local keys = {}
  for _, inbox in ipairs(inboxes) do
    local is_empty = not inbox.head and (inbox.due or math.huge) > now
    if inbox.has_delivered and is_empty and not inbox.settings.wants_events then
      keys[#keys + 1] = KEYS[1] .. 'bus:marker:' .. inbox.name
    end
  end
  if #keys > 1 then redis.call('DEL', unpack(keys)) end
end

-- Builds the script's result. `due` and `more` describe the groups that this call did not read:
-- when their next redelivery is due, and whether they may have messages now.
local function make_reply(receiver, inboxes, missing, due, more)
  if work_left() <= 0 then more = true end
  for _, inbox in ipairs(inboxes) do
    if inbox.stale then refresh(inbox) end
    if pass_on_rest(receiver, inbox) then more = true end
    if inbox.is_wanted and inbox.due then due = math.min(inbox.due, due or math.huge) end
  end
  drop_spent_markers(receiver, inboxes)
  local next_due_ms = -1
  if due then next_due_ms = math.max(0, math.floor(due - now)) end
  return { '', receiver.batches, next_due_ms, more and 1 or 0, missing }
end

local function split_names(text)
  local names = {}
  for name in string.gmatch(text, '[^ ]+') do
    names[#names + 1] = name
  end
  return names
end

-- Returns the group that most likely has messages: the one whose messages the consumer settles, or
-- else the first. A worker names the group first that has woken it.
local function find_likely_group(names)
  return ARGV[ARG_INDEX.settlements + 1] or names[1]
end

local GROUPS_MAX = 40
local cursor = table.remove(ARGV)
local group_names, interrupt, limits_at = string.match(ARG.groups, '^([^\n]*)\n?(%d?)()')
local limits = string.sub(ARG.groups, limits_at)
local all_names = split_names(group_names)
local has_many_groups = #all_names > GROUPS_MAX
local mode = string.sub(ARG.join, 2)
local receiver = {
  consumer = ARG.consumer,
  room = tonumber(ARG.want),
  joins = string.sub(ARG.join, 1, 1) == '1',
  prefetches = mode == RECEIVE_MODE.PREFETCH,
  hold_ms = tonumber(mode) or 0,
  is_worker = interrupt ~= '',
  limits = limits,
  likely_group = find_likely_group(all_names),
  batches = {},
  receipts = { ARG.nonce },
}

-- If the nonce matches the last call's, the consumer is retrying after a lost reply. Return the
-- same messages again, and do not apply its acknowledgements twice.
local receipts = redis.call('GET', KEYS[1] .. 'bus:last-receive:' .. ARG.consumer)
if receipts and string.match(receipts, '^[^\n]+') == ARG.nonce then
  repeat_reply(receiver, receipts)
  if has_many_groups then return make_reply(receiver, {}, {}, nil, true) end
  local inboxes, missing = open_inboxes(receiver, all_names)
  return make_reply(receiver, inboxes, missing, nil, receiver.is_worker)
end

-- The script first applies the settlements, such as acknowledgements. If the consumer has many
-- groups, it then selects the most urgent ones. Each phase may take several calls, and only the
-- second has a JSON cursor.
local is_selecting = string.sub(cursor, 1, 1) == '{'
local selection = { names = all_names, limits = limits }
if not is_selecting then
  cursor = settle_all(receiver, cursor)
  is_selecting = cursor == ''
end
if has_many_groups and is_selecting then
  local on_join
  if
    receiver.joins or not redis.call('ZSCORE', KEYS[1] .. 'bus:consumer-heartbeats', ARG.consumer)
  then
    on_join = function(group)
      release_previous(receiver, group)
    end
  end
  cursor, selection = select_urgent_groups(receiver, all_names, cursor, GROUPS_MAX, on_join)
end
if cursor ~= '' then
  wake_for_unblocked()
  write_channels()
  write_counters()
  return { cursor }
end

receiver.limits = selection.limits
local is_new = record_heartbeat(receiver, group_names)
-- A new consumer must register with its idle groups too, and a selection has no idle groups.
local skips_idle = not (is_new or has_many_groups)
local inboxes, missing, has_skipped = open_inboxes(receiver, selection.names, skips_idle)
register_consumer(receiver, inboxes, is_new)
local more_announced = receive_all(receiver, inboxes, has_many_groups or has_skipped)
if interrupt == '1' then add_expiring_marker('|' .. ARG.consumer) end
wake_for_unblocked()
write_channels()
write_counters()
return make_reply(receiver, inboxes, missing, selection.due, selection.more or more_announced)
