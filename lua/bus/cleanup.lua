--[[
bus/cleanup: removes abandoned groups, dead consumers and unused channels, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for a caller that does not lead
ARGV[2]  cursor    "" to begin, "c0" to begin with the channels, then what the last call returned
ARGV[3]  limit     how many entries to drop at most, 1 to 500

Returns  {cursor, dropped, entries, consumers, forgotten}
         cursor     for the next call; "" when the end was reached
         dropped    {group, why, entries, ...}: groups that are completely removed, and how many messages they had
                    not acknowledged
         entries    messages that this call has dropped
         consumers  names of dead consumers that were removed from native groups
         forgotten  channels that were deleted, because they were empty for ten minutes or have no groups

A group without a live consumer is removed: an ephemeral one after a minute, another when messages have waited for it as
long as its abandon_ms says. A consumer is alive for a minute after its last call. What a dead one held is delivered
again at once; its name is removed when it holds nothing.
]]
-- first, as Redis allows it at maxmemory: above all a full Redis must be cleaned up
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
--- @include lib/epoch
--- @include lib/leader_event
--- @include lib/pages
--- @include bus/lib/channel
--- @include bus/lib/group
--- @include bus/lib/match_groups
--- @include bus/lib/remove_group
--- @include bus/lib/detach_group
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local CONSUMER_MS, EPHEMERAL_MS, FORGET_MS = 60000, 60000, 600000
local limit, is_first = tonumber(ARG.limit), true -- is_first: this call has not read a channel yet
local work = { left = limit }
local version = redis.call('GET', KEYS[1] .. 'bus:version') or '0'
local dropped, removed_consumers, deleted_channels = {}, 0, 0
local last_calls = {}
local phase, state = string.sub(ARG.cursor, 1, 1), read_cursor(string.match(ARG.cursor, '{.*'))

local function is_alive(consumer)
  last_calls[consumer] = last_calls[consumer]
    or tonumber(redis.call('ZSCORE', KEYS[1] .. 'bus:consumer-heartbeats', consumer) or 0)
  return now - last_calls[consumer] <= CONSUMER_MS
end

-- Whether a group has a live consumer; removes the names of dead ones.
local function has_consumer(group)
  local key, has_live = KEYS[1] .. 'bus:consumers:' .. group, false
  for _, consumer in ipairs(redis.call('HKEYS', key)) do
    if is_alive(consumer) then
      has_live = true
    else
      redis.call('HDEL', key, consumer)
    end
    spend_work(1)
  end
  return has_live
end

local function check_group(group)
  local settings = get_group_settings(group)
  if not settings then return end
  spend_work(6)
  local figures_key = KEYS[1] .. 'bus:g:' .. group
  local seen_ms = tonumber(redis.call('HGET', figures_key, 'seen') or nil)
  local has_messages = redis.call(
    'EXISTS',
    KEYS[1] .. 'bus:unread-index:' .. group,
    KEYS[1] .. 'bus:in-flight:' .. group
  ) > 0
  if not seen_ms or has_consumer(group) or not (settings.ephemeral or has_messages) then
    redis.call('HSET', figures_key, 'seen', string.format('%.0f', now))
  elseif settings.ephemeral then
    if now - seen_ms > EPHEMERAL_MS then remove_group(group, 'ephemeral') end
  elseif settings.abandon > 0 and now - seen_ms > settings.abandon then
    remove_group(group, 'abandoned')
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
    if name and name ~= '-' and not is_alive(name) then
      if tonumber(facts.pending) > 0 then
        for _, pending_entry in ipairs(redis.call('XPENDING', key, group, '-', '+', 100, name)) do
          spend_work(1)
          redis.call(
            'ZADD',
            KEYS[1] .. 'bus:in-flight:' .. group,
            'XX',
            '0',
            stream .. ' ' .. pending_entry[1]
          )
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
  for lane in string.gmatch('cnl', '.') do
    redis.call(
      'UNLINK',
      KEYS[1] .. 'bus:s:' .. lane .. channel.name,
      KEYS[1] .. 'bus:space:' .. lane .. channel.name
    )
  end
  redis.call(
    'UNLINK',
    KEYS[1] .. 'bus:ch:' .. channel.name,
    KEYS[1] .. 'bus:channel-groups:' .. channel.name,
    KEYS[1] .. 'bus:pending-acks:' .. channel.name
  )
  redis.call('ZREM', KEYS[1] .. 'bus:channels', channel.name)
  channels[channel.name] = nil
  deleted_channels = deleted_channels + 1
end

-- Returns true when there is more to do for this channel; then `progress.checked` says how many of its groups are done.
local function clean_up_channel(name, progress)
  local used_ms = redis.call('ZSCORE', KEYS[1] .. 'bus:channels', name)
  if not used_ms then return end
  local LEAST, size = 50, redis.call('HLEN', KEYS[1] .. 'bus:channel-groups:' .. name)
  if work_left < size and not is_first then return true end
  local channel, staying = load_channel(name), 0
  local groups = update_channel_groups(channel, version)
  if not groups then return true end
  set_work_left(math.max(is_first and LEAST or 0, work_left - size / 6)) -- each call gets further, however many groups it had to read
  is_first = false
  for group, status in pairs(groups) do
    if status == '+' then staying = staying + 1 end
    if status == '-' then
      if not detach_group(channel, group, work) then return true end
    elseif staying > (progress.checked or 0) then
      if work_left <= 0 then return true end
      for lane in string.gmatch(channel.lanes, '.') do
        remove_dead_consumers(group, lane .. name)
        if redis.call('XLEN', KEYS[1] .. 'bus:s:' .. lane .. name) > 0 then
          mark_unread(group, lane .. name, 1)
        else
          redis.call('ZREM', KEYS[1] .. 'bus:unread-index:' .. group, lane .. name)
        end
      end
      progress.checked = staying
      spend_work(1 + 4 * #channel.lanes)
    end
  end
  spend_work(10)
  local session = string.sub(name, 1, 1) == '~'
  local empty = count_entries(channel) == 0
  if empty and channel.b > 0 then
    channel.b, channel.freed = 0, true
  end
  if not session and (staying == 0 or empty and now - tonumber(used_ms) > FORGET_MS) then
    delete_channel(channel)
  end
end

-- A scan of all channels that begins after a group was removed finds all of its messages.
local function mark_walked(removed_groups)
  for i = 2, #removed_groups, 2 do
    removed_groups[i] = string.match(removed_groups[i], '^%S*') .. ' walked'
  end
  for i = 1, #removed_groups, 2000 do
    redis.call(
      'HSET',
      KEYS[1] .. 'bus:removed-groups',
      unpack(removed_groups, i, math.min(i + 1999, #removed_groups))
    )
  end
  spend_work(#removed_groups / 2)
end

local function finish_removals(removed_groups)
  for i = 1, #removed_groups, 2 do
    local group, why = removed_groups[i], string.match(removed_groups[i + 1], '^(%S+) walked$')
    if why then
      if work_left <= 0 then return 'e' end
      spend_work(10)
      local count = redis.call('HGET', KEYS[1] .. 'bus:g:' .. group, 'dropped') or '0'
      add_leader_event(
        ARG.epoch ~= '' and ARG.epoch or '0',
        'bus-group-dropped',
        group,
        why .. ' ' .. count
      )
      if why == 'abandoned' then
        redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'event bus-group-abandoned', 1)
      end
      dropped[#dropped + 1], dropped[#dropped + 2], dropped[#dropped + 3] =
        group, why, tonumber(count)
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
  redis.call(
    'ZREMRANGEBYSCORE',
    KEYS[1] .. 'bus:consumer-heartbeats',
    '-inf',
    string.format('%.0f', now - FORGET_MS)
  )
  return ''
end

local cursor = 'e' -- the phases: g groups, c channels, e the end
if ARG.cursor == 'c0' then mark_walked(redis.call('HGETALL', KEYS[1] .. 'bus:removed-groups')) end
if phase == 'c' then
  if scan_members('ZSCAN', KEYS[1] .. 'bus:channels', state, clean_up_channel) then
    cursor = 'c' .. cjson.encode(state)
  end
elseif phase ~= 'e' then
  cursor = scan_members('HSCAN', KEYS[1] .. 'bus:groups', state, check_group)
      and 'g' .. cjson.encode(state)
    or 'c0'
end
write_channels()
write_counters()
if cursor == 'e' then
  cursor = finish_removals(redis.call('HGETALL', KEYS[1] .. 'bus:removed-groups'))
end
return { cursor, dropped, limit - work.left, removed_consumers, deleted_channels }
