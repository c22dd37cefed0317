--[[
bus/ack_and_receive: settles a consumer's messages and delivers more, in one round trip.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  consumer  its name, the same after a restart
ARGV[2]  nonce     new for every call, the same when a call is repeated after a lost reply
ARGV[3]  want      how many messages at most, 0 to 500
ARGV[4]  join      1 for the first call of a process: what its predecessor held is delivered again at once; else
                   0. Followed by p when the consumer prefetches, see below, or by the milliseconds for which a worker
                   holds messages at least, because it extends them no sooner
ARGV[5]  groups    "group group ...": whose messages it wants, in order of preference. A worker adds lines: 1 to
                   interrupt its own wait for markers, else 0; then for each group "<want> <route> <want> ...": how
                   many messages at most, and how many deferred ones for each listener (see bus/lib/listener_delivery)
ARGV[6...]         settled messages, for one group and stream each:
         verdict   a acknowledged | n not acknowledged | r returned unhandled, which does not count as a
                   delivery | d dead letter | x dropped | p returned and deferred | s a suspect begins to run alone
         group, stream   a stream is <lane><channel>, see bus/lib/channel
         how       a: bytes of all their headers and bodies; else "<delay_ms> <reason>": n: how long until it is
                   delivered again; d, and n after the last delivery: why it is a dead letter; p: "<route> <tried>"
         numbers   "number number ...", one for each entry: a: bytes of its header and body; else which delivery
                   it was, as `attempt` said
         amount    how many ids of entries follow, 1 to 500
last     cursor    "" to begin, then what the last call returned; the other arguments stay the same

Returns  {cursor} if settling, or looking at many groups, has used up the work left, else {"", batches, next_due_ms, more, missing}
         batches      flat: "<group> <stream> <attempt> <amount> <width>", and for each of so many entries: id,
                      then "<header>\n<body>" if the width is 2, else header, "<expires_ms or nothing> <channel, if it
                      was requeued>", body. A stream that begins with e holds events, with the text of lib/event as body;
                      ebus.gap: some events were missed. For a worker " <state><tried>" may follow the width
         next_due_ms  from now until a held message is delivered again, -1 when there is none
         more         1 when there may be more for this consumer right now
         missing      groups that do not exist

An acknowledgement counts once for each group and entry, even when it comes late and another consumer has got the entry
by now. The other verdicts count only from the consumer that holds the entry, for that delivery. Critical messages come
first, then redeliveries, then normal messages, then low ones; streams of one lane take turns.

A consumer that prefetches holds messages 100 ms longer. Only a first delivery that is not the last counts at once for
it. Others have a negative `attempt`, and count when bus/start_deliveries says that a handler has them.
]]
-- first, as Redis allows it at maxmemory: acknowledgements free memory
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
--- @include lib/clock
--- @include bus/lib/channel
--- @include bus/lib/group
--- @include bus/lib/acknowledge
--- @include bus/lib/listener_delivery
local REMEMBERED_MS, WANT_MAX, NOBODY = '60000', 500, '-'
local cursor, consumer, left = table.remove(ARGV), ARG.consumer, tonumber(ARG.want)
local batches, receipts = {}, { ARG.nonce }
local group_names, interrupt, limits = string.match(ARG.groups, '^([^\n]*)\n?(%d?)(.*)$')
local is_worker = interrupt ~= ''
local PREFETCH_MS, joins, prefetches =
  100, string.sub(ARG.join, 1, 1) == '1', string.sub(ARG.join, 2) == 'p'

local function counts_later(group, attempt)
  return prefetches and (attempt > 1 or (get_group_settings(group) or {}).deliveries == 1)
end

-- Adds to one flat list, because Redis sends each nested list in a packet of its own.
local function add_batch(group, stream, attempt, entries, note)
  local at, width, bytes = #batches + 1, 2, 0
  for i = 1, #entries do
    if entries[i][2][1] ~= 'm' then width = 4 end
  end
  if counts_later(group, attempt) then attempt = -attempt end
  batches[at] = string.format('%s %s %d %d %d', group, stream, attempt, #entries, width)
  if note and is_worker then batches[at] = batches[at] .. ' ' .. note.state .. note.tried end
  for i = 1, #entries do
    local text = entries[i][2][2]
    if width == 4 then
      local header, body, ends, channel = split_fields(entries[i][2])
      text, batches[at + 3], batches[at + 4], bytes =
        header, ends .. ' ' .. channel, body, bytes + #body
    end
    batches[at + 1], batches[at + 2] = entries[i][1], text
    at, bytes = at + width, bytes + #text
  end
  spend_work(8 + 1.5 * #entries + bytes / WORK.BYTES_PER_UNIT)
end

-- Repeats the reply to this nonce, as far as the consumer still holds the messages. Returns whether there was one.
local function repeat_reply()
  local text = redis.call('GET', KEYS[1] .. 'bus:last-receive:' .. consumer)
  if not text or string.match(text, '^[^\n]+') ~= ARG.nonce then return false end
  for group, stream, first, last, uncounted in
    string.gmatch(text, '\n([^ ]+) ([^ ]+) ([^ ]+) ([^ ]+) ([^\n]+)')
  do
    for _, pending_entry in
      ipairs(redis.call('XPENDING', stream_key(stream), group, first, last, WANT_MAX, consumer))
    do
      local entry = redis.call('XRANGE', stream_key(stream), pending_entry[1], pending_entry[1])[1]
      local note = read_note(group, stream .. ' ' .. pending_entry[1])
      if entry then
        add_batch(group, stream, pending_entry[4] + tonumber(uncounted), { entry }, note)
      end
    end
  end
  return true
end

-- Marks delivered entries as held, and remembers them for a repeated call: by the first and the last one, because
-- nothing else that the consumer holds is between these. deliveries: how many they had before; nil: none.
local function hold_entries(group, settings, stream, entries, deliveries)
  local MANY, hold_ms = 24, math.max(settings.visibility, tonumber(string.sub(ARG.join, 2)) or 0)
  local args, prefix, moment = {}, stream .. ' ', string.format('%d', now + hold_ms)
  for i = 1, #entries do
    args[2 * i - 1] = moment
    args[2 * i] = prefix .. entries[i][1]
  end
  local held = KEYS[1] .. 'bus:in-flight:' .. group
  if #entries < MANY then
    redis.call('ZADD', held, unpack(args))
  else -- a small set is a list, where each new member is compared with all others: a long member ends that
    local LONG = string.rep('-', 65)
    redis.call('ZADD', held, moment, LONG, unpack(args))
    redis.call('ZREM', held, LONG)
  end
  local uncounted = counts_later(group, (deliveries or 0) + 1)
  for _, entry in ipairs(uncounted and entries or {}) do
    redis.call(
      'XCLAIM',
      stream_key(stream),
      group,
      consumer,
      0,
      entry[1],
      'RETRYCOUNT',
      deliveries or 0,
      'JUSTID'
    )
  end
  receipts[#receipts + 1] = group
    .. ' '
    .. prefix
    .. entries[1][1]
    .. ' '
    .. entries[#entries][1]
    .. (uncounted and ' 1' or ' 0')
  left = left - #entries
end

local function is_expired(fields)
  for i = 5, #fields, 2 do
    if fields[i] == 'x' then return now > (tonumber(fields[i + 1]) or 0) end
  end
  return false
end

-- Returns the new entries that have not expired; the others become dead letters.
local function drop_expired(group, stream, entries)
  local remaining = nil -- until one has expired
  for i = 1, #entries do
    local entry = entries[i]
    if #entry[2] > 4 and is_expired(entry[2]) then
      remaining = remaining or { unpack(entries, 1, i - 1) }
      dead_letter_held(group, stream, entry[1], 0, 'expired', entry[2])
    elseif remaining then
      remaining[#remaining + 1] = entry
    end
  end
  return remaining or entries
end

-- Returns the next turn of a session for a group, and skips those that are for others; nil if the work of the call ends first.
local function next_turn(group, key)
  while work_left > 0 do
    local read =
      redis.pcall('XREADGROUP', 'GROUP', group, consumer, 'COUNT', 1, 'STREAMS', key, '>')
    local entry = read and not read.err and read[1] and read[1][2][1]
    if not entry then return {} end
    if is_addressed_to(group, entry[2]) then return { entry } end
    redis.call('XACK', key, group, entry[1])
    spend_work(5 + size_of(entry[2]) / WORK.BYTES_PER_UNIT)
  end
end

-- Delivers new messages of a stream.
local function read_stream(group, settings, stream, amount)
  local key, unread_key = KEYS[1] .. 'bus:s:' .. stream, KEYS[1] .. 'bus:unread-index:' .. group
  local in_session = is_session(stream)
  spend_work(6)
  if settings.ordered or in_session then
    amount = 1
    local pending = redis.pcall('XPENDING', key, group)
    if pending.err or pending[1] > 0 then
      redis.call('ZREM', unread_key, stream) -- the stream is listed again when that entry is settled
      return
    end
  end
  local entries
  if in_session then
    entries = next_turn(group, key)
    if not entries then return end
  else
    if amount > 1 then amount = read_limit(string.sub(stream, 2), amount) end
    local read = redis.pcall(
      'XREADGROUP',
      'GROUP',
      group,
      consumer,
      'COUNT',
      string.format('%d', amount),
      'STREAMS',
      key,
      '>'
    )
    entries = read and not read.err and read[1] and read[1][2] or {}
  end
  if #entries < amount or in_session then
    redis.call('ZREM', unread_key, stream)
  else
    redis.call('ZADD', unread_key, 'XX', unread_rank(stream), stream)
  end
  entries = drop_expired(group, stream, entries)
  if #entries == 0 then return end
  hold_entries(group, settings, stream, entries)
  add_batch(group, stream, 1, entries)
  change_counter(group, 'taken', #entries)
end

-- Delivers new messages of all lanes up to `lane_end`; streams take turns.
local function read_unread(group, settings, lane_end)
  local PAGE, TURN = '8', 32
  while left > 0 and work_left > 0 do
    local streams = redis.call(
      'ZRANGEBYSCORE',
      KEYS[1] .. 'bus:unread-index:' .. group,
      '-inf',
      lane_end,
      'LIMIT',
      '0',
      PAGE
    )
    if #streams == 0 then return end
    for _, stream in ipairs(streams) do
      if left <= 0 or work_left <= 0 then return end
      read_stream(group, settings, stream, #streams > 1 and math.min(left, TURN) or left)
    end
  end
end

local redelivery = nil
local function get_redelivery()
  if redelivery then return redelivery end
  --- @include bus/lib/redelivery
  redelivery = {
    due = redeliver_due,
    deferred = read_deferred,
    release = release_previous,
    settle = return_message,
  }
  return redelivery
end

-- Nearly always all entries are still pending, and the reply of XACK says so by their number. Otherwise those count
-- that the group still holds, each once.
local function acknowledge(group, stream, ids, sizes, total)
  if redis.pcall('XACK', stream_key(stream), group, unpack(ids)) ~= #ids then
    local held, held_sizes, seen, size_at = {}, {}, {}, parse_numbers(sizes)
    for i, id in ipairs(ids) do
      if
        not seen[id]
        and redis.call('ZSCORE', KEYS[1] .. 'bus:in-flight:' .. group, stream .. ' ' .. id)
      then
        seen[id], held[#held + 1], held_sizes[#held_sizes + 1] = true, id, size_at[i] or 0
      end
    end
    if #held == 0 then return end
    ids, sizes, total = held, table.concat(held_sizes, ' '), nil
  end
  release_messages(group, stream, ids, sizes, total)
  change_counter(group, 'handled', #ids)
end

-- Returns "", or where the next call goes on: at which settlement, and after how many of its entries.
local function settle_all()
  local at, done = string.match(cursor, '^(%d+) (%d+)$')
  at, done = tonumber(at or 6), tonumber(done or 0)
  while at <= #ARGV do
    local verdict, group, stream, how, numbers = unpack(ARGV, at, at + 4)
    local amount = tonumber(ARGV[at + 5])
    spend_work(15)
    if verdict == 'a' then
      acknowledge(group, stream, { unpack(ARGV, at + 6, at + 5 + amount) }, numbers, how)
      done = amount
      spend_work(0.7 * amount)
    end
    local attempts = done < amount and parse_numbers(numbers)
    while done < amount and work_left > 0 do
      done = done + 1
      spend_work(8)
      get_redelivery().settle(verdict, group, stream, how, ARGV[at + 5 + done], attempts[done] or 0)
    end
    if done == amount then
      at, done = at + 6 + amount, 0
    end
    if work_left <= 0 then return at .. ' ' .. done end
  end
  return ''
end

-- Most groups of a consumer have nothing: two commands find that out.
local function refresh(group)
  group.stale = false
  group.head = redis.call('ZRANGE', KEYS[1] .. 'bus:unread-index:' .. group.name, '0', '0')[1]
  group.due = tonumber(
    redis.call('ZRANGE', KEYS[1] .. 'bus:in-flight:' .. group.name, '0', '0', 'WITHSCORES')[2]
  )
end

-- Calls a function that delivers messages of a group, within the limit of that group.
local function receive_from(group, deliver, ...)
  local before, most = left, math.min(left, group.left)
  if most <= 0 then return end
  left = most
  deliver(group.name, group.settings, ...)
  local taken = most - left
  left, group.left, group.stale = work_left > 0 and before - taken or 0, group.left - taken, true
end

-- Returns the listeners of a group that have room and deferred messages; nil without any.
local function routes_with_messages(group)
  local routes
  for name, want in string.gmatch(group.route_limits, ' (%w+) (%d+)') do
    if want ~= '0' and redis.call('EXISTS', deferred_key(group.name, name)) == 1 then
      routes = routes or {}
      routes[#routes + 1] = { name = name, left = tonumber(want) }
    end
  end
  return routes
end

-- Delivers the messages of a lane; deferred ones are older than the unread.
local function receive_lane(group, lane, lane_end)
  if group.routes then receive_from(group, get_redelivery().deferred, lane_end, group.routes) end
  if group.stale then refresh(group) end
  if group.head and LANE_RANK[lane] >= (LANE_RANK[string.sub(group.head, 1, 1)] or 0) then
    receive_from(group, read_unread, lane_end)
  end
end

local function receive_all(all_groups)
  local groups = {}
  for _, group in ipairs(all_groups) do
    refresh(group)
    if group.head or group.due or group.settings.wants_events then groups[#groups + 1] = group end
  end
  if #groups == 0 then return end
  local CRITICAL_END, NORMAL_END =
    string.format('(%d', LANE_RANK.n), string.format('(%d', LANE_RANK.l)
  for _, group in ipairs(groups) do
    group.routes = left > 0 and group.due and routes_with_messages(group)
    receive_lane(group, 'c', CRITICAL_END)
  end
  for _, group in ipairs(groups) do
    if group.due and group.due <= now then receive_from(group, get_redelivery().due) end
  end
  for _, group in ipairs(groups) do
    receive_lane(group, 'n', NORMAL_END)
    if left > 0 and group.settings.wants_events then
      --- @include bus/lib/event_messages
      receive_from(group, read_events)
    end
  end
  for _, group in ipairs(groups) do
    receive_lane(group, 'l', '+inf')
  end
end

-- Returns when the next held message is due, and whether there is more; then it also wakes another consumer.
local function plan_next(groups, due)
  local more = work_left > 0 and 0 or 1
  for _, group in ipairs(groups) do
    if group.stale ~= false then refresh(group) end
    if group.head and (left <= 0 or group.left <= 0) then add_markers(group.name, 1) end
    if group.has_room then
      if
        group.head and left <= 0
        or group.left <= 0 and (group.head or group.settings.wants_events)
      then
        more = 1
      end
      for _, route in ipairs(group.routes and routes_with_messages(group) or {}) do
        add_expiring_marker(group.name .. '|' .. route.name)
        more = 1
      end
      if group.due and (not due or group.due < due) then due = group.due end
    end
  end
  return due and math.max(0, math.floor(due - now)) or -1, more
end

local GROUPS_MAX, repeated, others = 40, repeat_reply(), {} -- others: see bus/lib/select_groups
local is_selecting, has_many =
  string.sub(cursor, 1, 1) == '{', select(2, string.gsub(group_names, ' ', '')) >= GROUPS_MAX
if not repeated then
  if not is_selecting then cursor = settle_all() end
  if has_many and (is_selecting or cursor == '') then
    --- @include bus/lib/select_groups
    cursor, others = select_groups(cursor)
  end
  if cursor ~= '' then
    write_channels()
    write_counters()
    return { cursor }
  end
elseif has_many then
  group_names, others.more = '', true
end
local groups, missing, next_limits = {}, {}, string.gmatch(limits, '\n(%d+)([^\n]*)')
for name in string.gmatch(group_names, '[^ ]+') do
  local settings, want, route_limits = get_group_settings(name), next_limits()
  if settings then
    if prefetches then settings.visibility = settings.visibility + PREFETCH_MS end
    groups[#groups + 1] = {
      name = name,
      settings = settings,
      stale = true,
      left = tonumber(want or WANT_MAX),
      has_room = want ~= '0',
      route_limits = route_limits or '',
    }
  else
    missing[#missing + 1] = name
  end
end
if not repeated then
  local new =
    redis.call('ZADD', KEYS[1] .. 'bus:consumer-heartbeats', string.format('%d', now), consumer)
  if new == 1 or joins then
    redis.call('DEL', KEYS[1] .. 'bus:consumer-extended:' .. consumer)
    for _, group in ipairs(groups) do
      get_redelivery().release(group.name)
    end
  end
  if prefetches and left == 0 and groups[1] then -- a heartbeat, or the consumer leaves and wakes those who wait
    redis.call(
      'HSETNX',
      KEYS[1] .. 'bus:consumers:' .. groups[1].name,
      consumer,
      string.format('%.0f', now)
    )
    if joins then add_markers(groups[1].name, WANT_MAX) end
  end
  local announcements = left > 0 and redis.call('HKEYS', KEYS[1] .. 'bus:announcements') or {}
  if announcements[1] then
    --- @include bus/lib/announcement
    others.more = not continue_announcement(announcements[1])
      or #announcements > 1
      or has_many
      or others.more
    set_work_left(math.max(work_left, 100)) -- its own messages do not wait for that
  end
  receive_all(groups)
  if interrupt == '1' then add_expiring_marker('|' .. consumer) end
  if #receipts > 1 then
    redis.call(
      'SET',
      KEYS[1] .. 'bus:last-receive:' .. consumer,
      table.concat(receipts, '\n'),
      'PX',
      REMEMBERED_MS
    )
  end
  write_channels()
  write_counters()
end
local due, more = plan_next(groups, others.due)
return { '', batches, due, (others.more or repeated and is_worker) and 1 or more, missing }
