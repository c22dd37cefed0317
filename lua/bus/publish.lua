--[[
bus/publish: publishes up to 500 messages to channels on one shard.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  nonce     a unique ID for this call, which a retry must reuse. Begin it with "!" to have it
                   remembered for five minutes instead of one. Handlers pass
                   "!<message id>:<channel> <owner>", so that a retried handler publishes no
                   duplicates; see bus/lib/publish_deduplication.
ARGV[2]  mode      what to do if a channel is full: wait, reject, shed or loop (see below)
ARGV[3...] batches  any number of batches. The messages in a batch share their channel, priority and
                    recipients. Each batch consists of:
         channel   a topic name, or another kind of channel (see CHANNEL)
         lane      the priority, as a LANE code
         amount    the number of messages that follow
last     cursor    "" for the first call, then the cursor that the previous call returned. Keep the
                   other arguments the same.

Each message is three values: its time to live in milliseconds (0 for no expiry), its header and its
body. A small message without an expiry is cheaper to deliver if it is passed as "",
"<header>\n<body>", "".

Returns  {cursor, {text}}. The cursor is "" once everything is done. `text` contains two numbers for
         each batch that this call completed, all separated by spaces:
         receivers  the number of consumer groups that receive the batch. Nothing is stored if this
                    is 0, or -1, which means that the mailbox does not exist.
         taken      how many messages were accepted, counting from the first

A channel accepts low-priority messages up to 80% of its capacity in entries and bytes, normal ones
up to 100%, and critical ones up to 110%. An empty channel always accepts one message. If a message
does not fit, later messages with the same channel and priority are not accepted either. The modes
differ as follows:

  wait    the publisher can block on bus:space:<lane><channel>, and is woken when there is room
  reject  the script only reports how many messages it accepted
  shed    waiting low-priority messages are dead-lettered to make room for higher priorities
  loop    like wait, with 100% extra capacity, for listeners whose own messages fill the channel

In each mode, bus/lib/drop_inactive_groups also tries to make room by removing inactive groups.

A message is stored for all its groups in one call. If there are many groups, further calls notify
them: see bus/lib/announcement.

The cursor is "<index of a batch in ARGV> <messages accepted from it>[+][ <full stream>...]". The +
means that the last call set up the batch's channel, but had no work budget left to publish. If
groups remain to be notified, a second line names the announcement.
]]
--- @guard replica_error from durability/lib/require_replica
--- @import now, now_text from lib/clock
--- @import spend_work, work_left from lib/work
--- @import continue_announcement from bus/lib/announcement
--- @import audience_of, skip_new_entries, split_by_audience from bus/lib/audience
--- @import ENTRY_BYTES, fill_level, load_channel, mark_full, set_pending_acks from bus/lib/channel
--- @import write_channels from bus/lib/channel
--- @import log_deliveries from bus/lib/delivery_log
--- @import drop_inactive_groups from bus/lib/drop_inactive_groups
--- @import evict_low from bus/lib/evict_messages
--- @import mark_unread, write_counters from bus/lib/group
--- @import MANY_GROUPS, create_lane, load_groups from bus/lib/match_groups
--- @import add_copy, renew_copies from bus/lib/message_copies
--- @import find_handler_nonce, save_handler_nonce from bus/lib/publish_deduplication
--- @import log_message from jobs/lib/log

local BATCH_FIELDS, MESSAGE_FIELDS = 3, 3

-- Notifies a channel's groups that a stream has new messages. If there are too many groups, it
-- leaves that to later calls (see bus/lib/announcement), and this call publishes no further batch.
local function announce(call, channel, stream, ids, skipped)
  if channel.group_count > MANY_GROUPS or call.announcement ~= '' then
    if call.announcement == '' then call.announcement = stream .. ' ' .. ids[1] end
    return redis.call('HSET', KEYS[1] .. 'bus:announcements', call.announcement, '0')
  end
  for group in pairs(channel.group_states) do
    if not skipped[group] then mark_unread(group, stream, #ids) end
  end
end

-- Returns a channel's capacity for messages of one priority (`lane`), in entries and in bytes.
local function lane_capacity(channel, lane)
  local share = 1
  if lane == LANE.CRITICAL then share = 1.1 end
  if lane == LANE.LOW then share = 0.8 end
  if ARG.mode == 'loop' then share = share + 1 end
  return channel.max_entries * share, channel.max_bytes * share
end

-- Tries to make room for a message that exceeds the capacity. Returns whether it can be added.
local function make_room(call, channel, lane, size)
  if channel.entries == 0 then return true end
  if ARG.mode ~= 'shed' or lane == LANE.LOW then return false end
  local entries_max, bytes_max = lane_capacity(channel, lane)
  local function has_room()
    if channel.entries == 0 then return true end
    return channel.entries + 1 <= entries_max and channel.used_bytes + size <= bytes_max
  end
  local result = evict_low(channel, has_room)
  call.paused = result == 'paused'
  return result == 'room'
end

-- Adds the message at ARGV[at] to its job's log. Returns whether it has a job.
local function log_if_in_job(lane, channel, entry_id, at)
  local header = ARGV[at + 1]
  if not string.find(header, ',"j":"', 1, true) then return false end
  local text = ARGV[at] == '' and header or header .. '\n' .. ARGV[at + 2]
  log_message(lane .. channel.name, entry_id, text)
  return true
end

-- Appends up to `amount` messages to a channel, starting at ARGV[at], and stops at the first that
-- does not fit, or when logging them has used up the work budget. Returns the entry IDs and headers
-- of the appended messages.
local function append(call, channel, lane, at, amount)
  local CLOSING_BRACE = 125
  local key = KEYS[1] .. 'bus:s:' .. lane .. channel.name
  local ids = {}
  local headers = {}
  local entries_max, bytes_max = lane_capacity(channel, lane)
  for i = 1, amount do
    local expires_ms, header, body = ARGV[at], ARGV[at + 1], ARGV[at + 2]
    local is_compact = expires_ms == ''
    local size = #header + #body + ENTRY_BYTES
    -- Do not count the newline between the header and the body.
    if is_compact then size = size - 1 end
    local fits = channel.entries + 1 <= entries_max and channel.used_bytes + size <= bytes_max
    if not fits then
      mark_full(channel, channel.entries)
      if not make_room(call, channel, lane, size) then break end
    end
    if is_compact then
      ids[i] = redis.call('XADD', key, '*', ENTRY_FIELD.COMPACT, header)
    elseif expires_ms == '0' then
      ids[i] = redis.call('XADD', key, '*', ENTRY_FIELD.HEADER, header, ENTRY_FIELD.BODY, body)
    else
      -- stylua: ignore
      ids[i] = redis.call(
        'XADD', key, '*',
        ENTRY_FIELD.HEADER, header,
        ENTRY_FIELD.BODY, body,
        ENTRY_FIELD.EXPIRES, string.format('%d', now + expires_ms)
      )
      -- Dead-lettering expired messages is costly, so consumers should read fewer entries per call
      -- from this channel. Pretend that it contains a large message, which makes read_limit choose
      -- smaller batches.
      channel.largest = math.max(channel.largest, 16384)
    end
    headers[i] = header
    -- Most headers have only an ID. Character 30 then closes the object, and no search is needed.
    if string.byte(header, 30) ~= CLOSING_BRACE and log_if_in_job(lane, channel, ids[i], at) then
      call.paused = i < amount and work_left() <= 0
    end
    channel.entries = channel.entries + 1
    channel.used_bytes = channel.used_bytes + size
    if size > channel.largest then channel.largest = size end
    at = at + MESSAGE_FIELDS
    if call.paused then break end
  end
  if fill_level(channel, channel.entries) >= 1 then mark_full(channel, channel.entries) end
  return ids, headers
end

-- The sender of a topic's message directly follows its ID.
local function has_sender(header)
  return string.find(header, '^{"i":"%w+","f":"[^"]') ~= nil
end

-- Stores copies for later inspection, see bus/lib/message_copies. The `amount` messages start at
-- ARGV[at].
local function copy_messages(channel, lane, at, amount)
  local kind = string.sub(channel.name, 1, 1)
  local is_topic = kind ~= CHANNEL.MAILBOX and kind ~= CHANNEL.BROADCAST
  local has_copied = false
  for _ = 1, amount do
    if not is_topic or has_sender(ARGV[at + 1]) then
      add_copy(lane .. channel.name, ARGV[at + 1], ARGV[at + 2])
      has_copied = true
    end
    at = at + MESSAGE_FIELDS
  end
  if has_copied then renew_copies() end
end

-- Returns the number and names of the groups that receive a message. For a broadcast with an
-- audience, also returns the list of excluded groups.
local function find_receivers(channel, header)
  local audience = channel.name == CHANNEL.BROADCAST and audience_of(header)
  if not audience then return channel.active_groups, channel.group_names end
  local receivers, others = split_by_audience(channel, audience)
  return #receivers, table.concat(receivers, ','), others
end

-- Publishes `amount` messages, starting at ARGV[at]. Returns the number of receiving groups (-1 if
-- the mailbox does not exist), and the number of messages that were accepted.
local function publish_batch(call, channel, lane, at, amount)
  load_groups(channel, call.version)
  local receivers, receiver_names, others = find_receivers(channel, ARGV[at + 1] or '')
  if receivers == 0 then
    local is_mailbox = string.sub(channel.name, 1, 1) == CHANNEL.MAILBOX
    return is_mailbox and -1 or 0, amount
  end
  local stream = lane .. channel.name
  if call.full[stream] then return receivers, 0 end
  create_lane(channel, lane, channel.group_states)
  local ids, headers = append(call, channel, lane, at, amount)
  if #ids > 0 then
    log_deliveries('published', stream, receiver_names, ids, headers)
    local skipped, skipped_count = {}, 0
    if others then
      skipped, skipped_count = skip_new_entries(channel, lane, ids, others)
    end
    set_pending_acks(channel, lane, ids, channel.group_count - skipped_count)
    channel.published = channel.published + #ids
    channel.filled = true
    announce(call, channel, stream, ids, skipped)
    copy_messages(channel, lane, at, #ids)
    table.insert(call.used_channels, now_text)
    table.insert(call.used_channels, channel.name)
  end
  if #ids == amount or call.paused then return receivers, #ids end

  -- The channel is full. Try to make room by dropping the messages of inactive groups. If that
  -- works, publish the rest of the batch.
  if ARG.mode == 'wait' or ARG.mode == 'loop' then
    local full_at_field = CHANNEL_FIELD.FULL_AT .. lane
    redis.call('HSET', KEYS[1] .. 'bus:ch:' .. channel.name, full_at_field, now_text)
  end
  if not drop_inactive_groups(channel) then
    call.full[stream] = true
    return receivers, #ids
  end
  channel.group_states = nil -- Make load_groups reload the groups.
  call.paused = work_left() <= 0
  if call.paused then return receivers, #ids end
  local remaining_receivers, taken =
    publish_batch(call, channel, lane, at + MESSAGE_FIELDS * #ids, amount - #ids)
  return remaining_receivers, #ids + taken
end

-- Updates a channel's groups and creates its stream, so that a batch can be published. Returns the
-- work units that publishing will cost, or nil if the batch must wait for the next call. With many
-- groups, each of these stages can use up the work budget of a whole call.
local function prepare(call, channel, lane, amount)
  local is_first_batch = work_left() == WORK.PER_CALL
  if load_groups(channel, call.version) then
    if channel.active_groups == 0 then return 8 end
    local cost = 25 + 1.5 * amount + 2 * channel.group_count
    local work_before = work_left()
    -- If the previous call spent its work budget on setting up this channel, publish now even if
    -- that exceeds the budget. Each subscription change forces a new setup, so frequent changes
    -- could otherwise postpone publishing forever.
    local must_continue = is_first_batch and call.was_prepared and work_before > 0
    if work_before == WORK.PER_CALL or work_before >= cost or must_continue then
      create_lane(channel, lane, channel.group_states)
      local lane_existed = work_left() == work_before
      if lane_existed or work_left() >= cost then return cost end
    end
    call.only_prepared = is_first_batch
  end
  -- Register the channel, so that bus/cleanup finds its keys even if the publisher never calls
  -- again.
  redis.call('ZADD', KEYS[1] .. 'bus:channels', 'NX', now_text, channel.name)
  return nil
end

-- Publishes the batches starting at ARGV[at]. Skips the first `done` messages, which an earlier
-- call has published. Returns the next cursor, and the per-batch results as a string.
local function publish_all(call, at, done)
  local results = {}
  while at <= #ARGV and work_left() > 0 and call.announcement == '' do
    local messages_at = at + BATCH_FIELDS
    local name, lane, amount = unpack(ARGV, at, messages_at - 1)
    amount = tonumber(amount)
    local channel = load_channel(name)
    local cost = prepare(call, channel, lane, amount - done)
    if not cost then break end
    local receivers, taken =
      publish_batch(call, channel, lane, messages_at + MESSAGE_FIELDS * done, amount - done)
    done = done + taken
    spend_work(cost)
    if call.paused then break end
    results[#results + 1] = string.format('%d %d', receivers, done)
    at = messages_at + MESSAGE_FIELDS * amount
    done = 0
  end
  local cursor = ''
  if at <= #ARGV then
    cursor = at .. ' ' .. done
    if call.only_prepared then cursor = cursor .. '+' end
    for stream in pairs(call.full) do
      cursor = cursor .. ' ' .. stream
    end
  end
  if call.announcement ~= '' then cursor = cursor .. '\n' .. call.announcement end
  return cursor, table.concat(results, ' ')
end

-- Publishes as many batches as the work budget allows. A retried call gets the stored reply
-- instead.
local function publish_once(call, at, done)
  local nonce = ARG.nonce
  local is_first_page = at == ARG_INDEX.batches and done == 0
  if not is_first_page then nonce = at .. ':' .. done .. ':' .. nonce end
  local nonce_key = KEYS[1] .. 'bus:call-nonce:' .. nonce
  local message_id, owner = string.match(nonce, '^!(%w+):%S+ (%S+)$')
  local stored = redis.call('GET', nonce_key)
  if owner and not stored then stored = find_handler_nonce(owner, message_id) end
  if stored then
    local text, cursor = string.match(stored, '^([^\n]*)\n?(.*)$')
    return { cursor, { text } }
  end

  local cursor, text = publish_all(call, at, done)
  write_channels()
  write_counters()
  -- If no message was stored, do not save the reply for deduplication. A retry should really try
  -- again, since there may be room or a subscriber by then.
  if #call.used_channels == 0 then return { cursor, { text } } end
  redis.call('ZADD', KEYS[1] .. 'bus:channels', unpack(call.used_channels))
  stored = cursor == '' and text or text .. '\n' .. cursor
  local is_remembered = owner and save_handler_nonce(owner, message_id, stored)
  if not is_remembered then
    local remembered_ms = string.sub(ARG.nonce, 1, 1) == '!' and '300000' or REPEAT.WINDOW_MS
    redis.call('SET', nonce_key, stored, 'PX', remembered_ms)
  end
  return { cursor, { text } }
end

local last_cursor = table.remove(ARGV)
local position, announcement = string.match(last_cursor, '^([^\n]*)\n?(.*)$')
if announcement ~= '' then
  -- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes. The
  -- messages are already stored, so their groups must be notified.
  redis.call('PERSIST', KEYS[1] .. 'bus:channels')
  local is_done = continue_announcement(announcement)
  return { is_done and position or last_cursor, {} }
end

local at, done, prepared, full_streams = string.match(position, '^(%d*) ?(%d*)(%+?)(.*)$')
local call = {
  version = redis.call('GET', KEYS[1] .. 'bus:version') or '0',
  -- The previous call set up a channel, but had no work budget left to publish.
  was_prepared = prepared == '+',
  only_prepared = false, -- This call set up a channel, but has no work budget left to publish.
  paused = false, -- The work budget ran out in the middle of a batch.
  -- "<stream> <entry>" if a channel has too many groups to notify in this call. Later calls then
  -- notify them; see bus/lib/announcement.
  announcement = '',
  full = {}, -- the streams in which a message found no room
  used_channels = {}, -- scores and members for ZSET bus:channels
}
for stream in string.gmatch(full_streams, '[^ ]+') do
  call.full[stream] = true
end
return publish_once(call, tonumber(at) or ARG_INDEX.batches, tonumber(done) or 0)
