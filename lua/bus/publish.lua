--[[
bus/publish: publishes up to 500 messages of one shard, to any channels.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  nonce     new for every call, the same when a call is repeated after a lost reply; one that begins
                   with ! is remembered for five minutes, for callers that may repeat it much later;
                   "!<message id>:<channel> <owner>" for longer, see bus/lib/publish_deduplication
ARGV[2]  mode      wait | reject | shed | loop: what happens to messages that find no room, see below
ARGV[3...]         batches for one channel and lane, each:
         channel   a topic, @<agent>, *, ~<session> or !<group>
         lane      c critical, n normal, l low
         amount    how many follow, each: expires_ms (from now; 0 = never), header, body. A small message that never
                   expires is cheaper to deliver as: "", "<header>\n<body>", ""
last     cursor    "" to begin, then what the last call returned; the other arguments stay the same

Returns  {cursor, {text}}. The cursor is "" after the last batch. The text has "<receivers> <taken> ..." for each batch
         that this call has completed: how many groups get it (0: none, and it was not stored; -1: there is
         no such agent) and how many of its messages were taken, from the first on

A channel takes low messages up to 80 % of its capacity in entries and bytes, normal ones up to 100 %, critical ones up
to 110 %; a single message always fits into an empty channel. After the first that finds no room, no other of its
batch is taken, nor of a later batch for that channel and lane. wait: a token in bus:space:<lane><channel> says when
there is room. shed: low messages that nobody holds become dead letters to make room for normal and critical ones.
loop: as wait, with 10,000 entries and 32 MiB more, for listeners whose own messages take up the room.
Groups that are gone keep no channel full: see bus/lib/drop_inactive_groups.

A message is stored for all its groups in one call. If they are many, further calls tell them: see bus/lib/announcement.
]]
--- @include lib/layout
--- @include lib/clock
--- @include bus/lib/channel
--- @include bus/lib/group
--- @include bus/lib/match_groups
--- @include bus/lib/delivery_log
--- @include bus/lib/dead_letter_message
local REMEMBERED_MS = string.sub(ARG.nonce, 1, 1) == '!' and '300000' or '60000'
local position, announcement = string.match(table.remove(ARGV), '^([^\n]*)\n?(.*)$')
if announcement ~= '' then
  redis.call('PERSIST', KEYS[1] .. 'bus:channels') -- first, as Redis allows it at maxmemory: the messages are stored
  --- @include bus/lib/announcement
  return { continue_announcement(announcement) and position or position .. '\n' .. announcement, {} }
end
-- the batch at which this call begins, how many of its messages were taken before, + if the last call has only prepared
-- its channel, and the streams that were full
local at, done, prepared, were_full = string.match(position, '^(%d*) ?(%d*)(%+?)(.*)$')
at, done = tonumber(at) or 3, tonumber(done) or 0
local nonce = at + done == 3 and ARG.nonce or at .. ':' .. done .. ':' .. ARG.nonce
local message_id, owner = string.match(nonce, '^!(%w+):%S+ (%S+)$')
local previous = redis.call('GET', KEYS[1] .. 'bus:call-nonce:' .. nonce)
local save_nonce = nil
if owner then
  --- @include bus/lib/publish_deduplication
  previous, save_nonce =
    previous or redis.call('HGET', nonces_key(owner), 'm:' .. message_id), save_handler_nonce
end
if previous then
  return { string.match(previous, '\n(.*)') or '', { string.match(previous, '^[^\n]*') } }
end
local version = redis.call('GET', KEYS[1] .. 'bus:version') or '0'
local mode, full, paused, only_prepared, WORK_AT_START = ARG.mode, {}, false, false, work_left
local used_channels, moment = {}, now_text -- channels, and when
for stream in string.gmatch(were_full, '[^ ]+') do
  full[stream] = true
end

-- Loads the groups of a channel, how many of them stay, and how many entries it has; once in a call.
-- Returns false if the next call must go on with that.
local function load_groups(channel)
  if channel.group_states then return true end
  channel.group_states = update_channel_groups(channel, version)
  if not channel.group_states then return false end
  local names, count, active = {}, 0, 0
  for group, status in pairs(channel.group_states) do
    count = count + 1
    if status == '+' then
      active, names[active + 1] = active + 1, group
    end
  end
  channel.group_count, channel.active_groups, channel.group_names =
    count, active, table.concat(names, ',')
  channel.entries = count_entries(channel)
  if channel.entries == 0 then channel.b = 0 end
  return true
end

-- Lists a stream as unread for all groups of its channel, or begins that. Then the call ends with this batch.
local function announce(channel, stream, added)
  if channel.group_count > MANY_GROUPS or announcement ~= '' then
    if announcement == '' then announcement = stream .. ' ' .. added[1] end
    return redis.call('HSET', KEYS[1] .. 'bus:announcements', announcement, '0')
  end
  for group in pairs(channel.group_states) do
    mark_unread(group, stream, #added)
  end
end

local function has_room(channel, lane, size)
  local share = capacity_share(lane)
  if channel.entries == 0 then return true end
  return channel.entries + 1 <= channel.max * share and channel.b + size <= channel.bytes * share
end

local function make_room(channel, lane, size)
  if mode ~= 'shed' or lane == 'l' then return false end
  --- @include bus/lib/evict_messages
  local found = evict_low(channel, lane, size, has_room)
  paused = found == nil
  return found
end

-- Adds messages from `at` on until one finds no room; returns their ids.
local function append(channel, lane, at, amount)
  local key, added, call = KEYS[1] .. 'bus:s:' .. lane .. channel.name, {}, redis.call
  local entries_max, bytes_max =
    channel.max * capacity_share(lane), channel.bytes * capacity_share(lane)
  if mode == 'loop' then
    entries_max, bytes_max = entries_max + 10000, bytes_max + 33554432
  end
  for i = 1, amount do
    local expires, header, body = ARGV[at], ARGV[at + 1], ARGV[at + 2]
    local size = #header + #body + ENTRY_BYTES - (expires == '' and 1 or 0)
    local fits = channel.entries + 1 <= entries_max and channel.b + size <= bytes_max
    if not fits and not has_room(channel, lane, size) and not make_room(channel, lane, size) then
      break
    end
    if expires == '' then
      added[i] = call('XADD', key, '*', 'm', header)
    elseif expires == '0' then
      added[i] = call('XADD', key, '*', 'h', header, 'b', body)
    else
      added[i] =
        call('XADD', key, '*', 'h', header, 'b', body, 'x', string.format('%d', now + expires))
      channel.largest = math.max(channel.largest, 16384) -- each may become a dead letter
    end
    channel.entries, channel.b = channel.entries + 1, channel.b + size
    if size > channel.largest then channel.largest = size end
    at = at + 3
  end
  return added
end

local function publish_batch(name, lane, at, amount)
  local channel = load_channel(name)
  load_groups(channel)
  if channel.active_groups == 0 then return string.sub(name, 1, 1) == '@' and -1 or 0, amount end
  local stream = lane .. name
  if full[stream] then return channel.active_groups, 0 end
  create_lane(channel, lane, channel.group_states)
  local added = append(channel, lane, at, amount)
  if #added < amount and not paused then
    full[stream] = true
    if mode == 'wait' or mode == 'loop' then
      redis.call('HSET', KEYS[1] .. 'bus:ch:' .. name, 'w' .. lane, moment)
    end
  end
  if #added > 0 then
    local headers = {}
    for i = 1, #added do
      headers[i] = ARGV[at + 3 * i - 2]
    end
    log_deliveries('published', stream, channel.group_names, added, headers)
    set_pending_acks(channel, lane, added, channel.group_count)
    channel.published, channel.filled = channel.published + #added, true
    announce(channel, stream, added)
    used_channels[#used_channels + 1], used_channels[#used_channels + 2] = moment, name
  end
  if #added == amount or paused then return channel.active_groups, #added end
  --- @include bus/lib/drop_inactive_groups
  if not drop_inactive_groups(channel) then return channel.active_groups, #added end
  channel.group_states, full[stream], paused = nil, nil, work_left <= 0
  if paused then return channel.active_groups, #added end
  local receivers, taken = publish_batch(name, lane, at + 3 * #added, amount - #added)
  return receivers, #added + taken
end

-- Returns what a batch costs, or nil if it must wait for the next call. Each step costs something for each group, so
-- adding the groups to a new channel, creating its stream and publishing may take a call each. After such a call
-- the next one goes on even if it has to match the groups again, as subscriptions may change all the time.
local function prepare(name, lane, amount)
  local channel, is_first = load_channel(name), work_left == WORK_AT_START
  if load_groups(channel) then
    if channel.active_groups == 0 then return 8 end
    local cost, before = 25 + 1.5 * amount + 2 * channel.group_count, work_left
    if
      work_left == WORK_AT_START
      or work_left >= cost
      or is_first and prepared == '+' and work_left > 0
    then
      create_lane(channel, lane, channel.group_states)
      if work_left == before or work_left >= cost then return cost end
    end
    only_prepared = is_first
  end
  redis.call('ZADD', KEYS[1] .. 'bus:channels', 'NX', moment, name) -- for bus/cleanup, if no call follows
end

local reply = {}
while at <= #ARGV and work_left > 0 and announcement == '' do
  local amount = tonumber(ARGV[at + 2])
  local cost = prepare(ARGV[at], ARGV[at + 1], amount - done)
  if not cost then break end
  local receivers, taken = publish_batch(ARGV[at], ARGV[at + 1], at + 3 + 3 * done, amount - done)
  done = done + taken
  spend_work(cost)
  if paused then break end
  reply[#reply + 1] = string.format('%d %d', receivers, done)
  at, done = at + 3 + 3 * amount, 0
end
local cursor = at <= #ARGV and at .. ' ' .. done .. (only_prepared and '+' or '') or ''
for stream in pairs(cursor ~= '' and full or {}) do
  cursor = cursor .. ' ' .. stream
end
if announcement ~= '' then cursor = cursor .. '\n' .. announcement end
if #used_channels > 0 then redis.call('ZADD', KEYS[1] .. 'bus:channels', unpack(used_channels)) end
write_channels()
write_counters()
reply = table.concat(reply, ' ')
local stored = cursor == '' and reply or reply .. '\n' .. cursor
-- a call that did nothing may be repeated: there may be room by then, or a group
if #used_channels > 0 and not (owner and save_nonce(owner, message_id, stored)) then
  redis.call('SET', KEYS[1] .. 'bus:call-nonce:' .. nonce, stored, 'PX', REMEMBERED_MS)
end
return { cursor, { reply } }
