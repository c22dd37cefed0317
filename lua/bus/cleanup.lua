--[[
bus/cleanup: removes abandoned groups, dead consumers and unused channels, page by page.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch; "" if the caller is not the leader
ARGV[2]  cursor    "" for the first call, then the cursor that the previous call returned. Start
                   with "c0" instead to skip the search for abandoned groups.
ARGV[3]  limit     the maximum number of messages to drop, from 1 to 500

Returns  {cursor, dropped, entries, consumers, forgotten}
         cursor     the cursor for the next call, or "" if the cleanup is complete
         dropped    the groups whose removal this call completed, as a flat list of three values
                    each: the name, the reason, and the number of unacknowledged messages
         entries    the number of messages that this call dropped
         consumers  how many dead consumers were removed from the streams, with XGROUP DELCONSUMER
         forgotten  how many channels were deleted, because they were empty for ten minutes or
                    have no groups

An ephemeral group is removed after a minute without a live consumer. Any other group is *abandoned*
once its messages have waited for abandon_ms without a live consumer. By default it stays
subscribed, and gets the field `abandoned` for bus/lib/drop_inactive_groups. Otherwise it is
removed, and its messages become dead letters.

A consumer is alive for a minute after its last call. A dead consumer's messages are redelivered
immediately, and the consumer is removed once it holds none. An empty mailbox that was created only
for sessions (see bus/subscribe) is removed 30 days after its last session.
]]
--- @import now, now_text from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import add_leader_event from lib/leader_event
--- @import read_cursor, scan_members from lib/pages
--- @import set_work_left, spend_work, work_left from lib/work
--- @import count_entries, load_channel, write_channels from bus/lib/channel
--- @import detach_group from bus/lib/detach_group
--- @import add_markers, get_group_settings, mark_unread, write_counters from bus/lib/group
--- @import has_live_member from bus/lib/has_live_member
--- @import is_retired from bus/lib/is_retired
--- @import update_channel_groups from bus/lib/match_groups
--- @import remove_group from bus/lib/remove_group
--- @import get_explicit_settings from bus/lib/save_group
--- @import last_stall_ms from durability/lib/last_stall

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
-- The script must run on a full Redis, because it helps to free memory.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local EPHEMERAL_MS = 60000
local SESSION_MAILBOX_MS = 30 * 86400000
local FORGET_MS = 600000
-- `is_first` stays true until this call has read its first channel.
local limit, is_first = tonumber(ARG.limit), true
local drops = { left = limit }
local version = redis.call('GET', KEYS[1] .. 'bus:version') or '0'
local dropped = {}
local removed_consumers = 0
local deleted_channels = 0
local last_calls = {}
local phase = string.sub(ARG.cursor, 1, 1)
local state = read_cursor(string.match(ARG.cursor, '{.*'))

local function is_alive(consumer)
  last_calls[consumer] = last_calls[consumer]
    or tonumber(redis.call('ZSCORE', KEYS[1] .. 'bus:consumer-heartbeats', consumer) or 0)
  return now - math.max(last_calls[consumer], last_stall_ms()) <= BUS.CONSUMER_SILENT_MS
end

-- Returns whether a group has a live consumer, and unregisters its dead consumers.
local function has_consumer(group)
  local key = KEYS[1] .. 'bus:consumers:' .. group
  local has_live = false
  for _, consumer in ipairs(redis.call('HKEYS', key)) do
    if is_alive(consumer) then
      has_live = true
    else
      redis.call('HDEL', key, consumer)
    end
    spend_work(1)
  end
  if has_live then return true end
  spend_work(2)
  return has_live_member(group)
end

local function is_unused_session_mailbox(group, counters_key)
  local needed_ms = tonumber(redis.call('HGET', counters_key, 'session_at') or nil)
  if not needed_ms then return false end
  spend_work(2)
  local name = string.sub(group, #CHANNEL.MAILBOX + 1)
  if redis.call('EXISTS', KEYS[1] .. 'bus:sessions:of:' .. name) == 1 then
    redis.call('HSET', counters_key, 'session_at', now_text)
    return false
  end
  return now - needed_ms > SESSION_MAILBOX_MS
end

-- A removed group would miss all later messages. So remove it only if the user has asked for that or
-- has deleted its listener, or if it is a mailbox that exists only for sessions.
local function abandon(group, counters_key)
  local ABANDON_AT = 5
  local is_for_sessions = redis.call('HEXISTS', counters_key, 'session_at') == 1
  if is_for_sessions or get_explicit_settings(group)[ABANDON_AT] or is_retired(group) then
    return remove_group(group, 'abandoned')
  end
  redis.call('HSET', counters_key, 'abandoned', '1')
end

-- Removes or marks a group that has had no live consumer for too long.
local function check_group(group)
  local settings = get_group_settings(group)
  if not settings then return end
  spend_work(6)
  local counters_key = KEYS[1] .. 'bus:g:' .. group
  local seen_ms = tonumber(redis.call('HGET', counters_key, 'seen') or nil)
  local has_messages = redis.call(
    'EXISTS',
    KEYS[1] .. 'bus:unread-index:' .. group,
    KEYS[1] .. 'bus:in-flight:' .. group
  ) > 0
  if not has_messages and is_unused_session_mailbox(group, counters_key) then
    remove_group(group, 'unused')
  elseif not seen_ms or has_consumer(group) or not (settings.ephemeral or has_messages) then
    redis.call('HSET', counters_key, 'seen', now_text)
    redis.call('HDEL', counters_key, 'abandoned')
  elseif settings.ephemeral then
    if now - seen_ms > EPHEMERAL_MS then remove_group(group, 'ephemeral') end
  elseif settings.abandon > 0 and now - seen_ms > settings.abandon then
    abandon(group, counters_key)
  end
end

local function remove_dead_consumers(group, stream)
  local key = KEYS[1] .. 'bus:s:' .. stream
  local consumers = redis.pcall('XINFO', 'CONSUMERS', key, group)
  for _, fields in ipairs(consumers.err and {} or consumers) do
    local facts = {}
    for i = 1, #fields, 2 do
      facts[fields[i]] = fields[i + 1]
    end
    local name = facts.name
    spend_work(2)
    if name and name ~= CONSUMER.NOBODY and not is_alive(name) then
      if tonumber(facts.pending) > 0 then
        for _, pending_entry in ipairs(redis.call('XPENDING', key, group, '-', '+', 100, name)) do
          spend_work(1)
          local member = stream .. ' ' .. pending_entry[1]
          redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, 'XX', '0', member)
        end
        add_markers(group, 1)
      else
        redis.call('XGROUP', 'DELCONSUMER', key, group, name)
        removed_consumers = removed_consumers + 1
      end
    end
  end
end

local function delete_channel(channel)
  for lane in string.gmatch(LANE.CRITICAL .. LANE.NORMAL .. LANE.LOW, '.') do
    local stream = lane .. channel.name
    redis.call('UNLINK', KEYS[1] .. 'bus:s:' .. stream, KEYS[1] .. 'bus:space:' .. stream)
  end
  redis.call(
    'UNLINK',
    KEYS[1] .. 'bus:ch:' .. channel.name,
    KEYS[1] .. 'bus:channel-groups:' .. channel.name,
    KEYS[1] .. 'bus:pending-acks:' .. channel.name
  )
  redis.call('ZREM', KEYS[1] .. 'bus:channels', channel.name)
  redis.call('SREM', KEYS[1] .. 'bus:full-channels', channel.name)
  -- Clear this flag so that write_channels does not recreate the deleted channel's HASH.
  channel.freed = false
  deleted_channels = deleted_channels + 1
end

-- Removes a group's dead consumers from a channel, and corrects its index of unread streams.
local function check_streams(channel, group)
  for lane in string.gmatch(channel.lanes, '.') do
    local stream = lane .. channel.name
    remove_dead_consumers(group, stream)
    if redis.call('XLEN', KEYS[1] .. 'bus:s:' .. stream) > 0 then
      mark_unread(group, stream, 1)
    else
      redis.call('ZREM', KEYS[1] .. 'bus:unread-index:' .. group, stream)
    end
  end
  spend_work(1 + 4 * #channel.lanes)
end

local function delete_if_unused(channel, active_groups, used_ms)
  local is_empty = count_entries(channel) == 0
  if is_empty and channel.used_bytes > 0 then
    channel.used_bytes = 0
    channel.freed = true
  end
  if string.sub(channel.name, 1, 1) == CHANNEL.SESSION then return end
  if active_groups == 0 or (is_empty and now - used_ms > FORGET_MS) then delete_channel(channel) end
end

-- Cleans up one channel. Returns true if the next call must continue with this channel. In that
-- case, `progress.checked` is the number of the channel's groups that are done.
local function clean_up_channel(name, progress)
  local used_ms = redis.call('ZSCORE', KEYS[1] .. 'bus:channels', name)
  if not used_ms then return end
  local LEAST = 50
  local size = redis.call('HLEN', KEYS[1] .. 'bus:channel-groups:' .. name)
  if work_left() < size and not is_first then return true end
  local channel = load_channel(name)
  local active_groups = 0
  local groups = update_channel_groups(channel, version)
  if not groups then return true end
  -- Always leave some work budget, so that each call makes progress even with many groups.
  set_work_left(math.max(is_first and LEAST or 0, work_left() - size / 6))
  is_first = false
  for group, status in pairs(groups) do
    if status == MEMBERSHIP.ACTIVE then active_groups = active_groups + 1 end
    if status == MEMBERSHIP.LEAVING then
      if not detach_group(channel, group, drops) then return true end
    elseif active_groups > (progress.checked or 0) then
      if work_left() <= 0 then return true end
      check_streams(channel, group)
      progress.checked = active_groups
    end
  end
  spend_work(10)
  delete_if_unused(channel, active_groups, tonumber(used_ms))
end

-- Tags the groups that were unsubscribed before this scan of the channels began. The scan drops all
-- messages of these groups, so finish_removals can safely delete their keys afterwards.
local function mark_walked(removed_groups)
  for i = 2, #removed_groups, 2 do
    removed_groups[i] = string.match(removed_groups[i], '^%S*') .. ' walked'
  end
  for i = 1, #removed_groups, 2000 do
    local last = math.min(i + 1999, #removed_groups)
    redis.call('HSET', KEYS[1] .. 'bus:removed-groups', unpack(removed_groups, i, last))
  end
  spend_work(#removed_groups / 2)
end

-- Deletes the keys of the removed groups whose messages are all dropped. Returns the next cursor.
local function finish_removals(removed_groups)
  for i = 1, #removed_groups, 2 do
    local group = removed_groups[i]
    local why = string.match(removed_groups[i + 1], '^(%S+) walked$')
    if why then
      if work_left() <= 0 then return BUS_CLEANUP.END end
      spend_work(10)
      local count = redis.call('HGET', KEYS[1] .. 'bus:g:' .. group, 'dropped') or '0'
      local leader_epoch = ARG.epoch ~= '' and ARG.epoch or '0'
      add_leader_event(leader_epoch, 'bus-group-dropped', group, why .. ' ' .. count)
      if why == 'abandoned' then
        redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'event bus-group-abandoned', 1)
      end
      dropped[#dropped + 1] = group
      dropped[#dropped + 1] = why
      dropped[#dropped + 1] = tonumber(count)
      redis.call(
        'UNLINK',
        KEYS[1] .. 'bus:g:' .. group,
        KEYS[1] .. 'bus:unread-index:' .. group,
        KEYS[1] .. 'bus:in-flight:' .. group,
        KEYS[1] .. 'bus:marker:' .. group,
        KEYS[1] .. 'bus:consumers:' .. group
      )
      redis.call('HDEL', KEYS[1] .. 'bus:removed-groups', group)
    end
  end
  if now - last_stall_ms() <= BUS.CONSUMER_SILENT_MS then return '' end
  local cutoff = string.format('%.0f', now - FORGET_MS)
  redis.call('ZREMRANGEBYSCORE', KEYS[1] .. 'bus:consumer-heartbeats', '-inf', cutoff)
  return ''
end

local cursor = BUS_CLEANUP.END
if ARG.cursor == BUS_CLEANUP.CHANNELS .. '0' then
  mark_walked(redis.call('HGETALL', KEYS[1] .. 'bus:removed-groups'))
end
if phase == BUS_CLEANUP.CHANNELS then
  if scan_members('ZSCAN', KEYS[1] .. 'bus:channels', state, clean_up_channel) then
    cursor = BUS_CLEANUP.CHANNELS .. cjson.encode(state)
  end
elseif phase ~= BUS_CLEANUP.END then
  local has_more = scan_members('HSCAN', KEYS[1] .. 'bus:groups', state, check_group)
  cursor = has_more and BUS_CLEANUP.GROUPS .. cjson.encode(state) or BUS_CLEANUP.CHANNELS .. '0'
end
write_channels()
write_counters()
if cursor == BUS_CLEANUP.END then
  cursor = finish_removals(redis.call('HGETALL', KEYS[1] .. 'bus:removed-groups'))
end
return { cursor, dropped, limit - drops.left, removed_consumers, deleted_channels }
