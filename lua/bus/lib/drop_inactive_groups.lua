--[[
bus/lib/drop_inactive_groups: makes room in a full channel by dropping inactive groups' messages.

An ephemeral group is removed if its consumers have made no call for a minute. It is also removed if
they make no call within ten seconds after a publisher found the channel full. The field `blocks` of
bus:g:<group> stores when those ten seconds began.

Two kinds of groups are kept, but their oldest messages become dead letters: a group whose listener
was removed from the code (see bus/retire_group), and one that bus/cleanup has marked as abandoned.
]]
--- @import now, now_text from lib/clock
--- @import set_work_left, work_left from lib/work
--- @import detach_group, drop_from_stream from bus/lib/detach_group
--- @import read_lags from bus/lib/done_counters
--- @import get_group_settings, mark_unread from bus/lib/group
--- @import has_live_member from bus/lib/has_live_member
--- @import is_retired from bus/lib/is_retired
--- @import remove_group from bus/lib/remove_group
--- @import last_stall_ms from durability/lib/last_stall

local GROUPS_PER_CHECK = 100

local function is_inactive(group)
  local SILENT_MS = 60000
  local BLOCKING_MS = 10000
  local key = KEYS[1] .. 'bus:g:' .. group
  local last_call = nil
  for _, consumer in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:consumers:' .. group)) do
    local heartbeat = redis.call('ZSCORE', KEYS[1] .. 'bus:consumer-heartbeats', consumer)
    last_call = math.max(last_call or 0, tonumber(heartbeat or 0))
  end
  if not last_call and has_live_member(group) then return false end
  local seen, blocking_since = unpack(redis.call('HMGET', key, 'seen', 'blocks'))
  blocking_since = tonumber(blocking_since) or 0
  last_call = math.max(last_call or tonumber(seen) or 0, last_stall_ms())
  if blocking_since < last_call then -- A consumer has been active since, so restart the timer.
    blocking_since = now
    redis.call('HSET', key, 'blocks', now_text)
  end
  return now - last_call > SILENT_MS or now - blocking_since > BLOCKING_MS
end

-- Returns the `drops` (see bus/lib/detach_group) of a group that must not block publishers, or nil.
local function drops_for_overflow(group)
  if string.sub(group, 1, 1) ~= CHANNEL.MAILBOX and is_retired(group) then
    return { reason = 'retired: its listener is gone, and the topic is full', capped = true }
  end
  local is_marked = redis.call('HEXISTS', KEYS[1] .. 'bus:g:' .. group, 'abandoned') == 1
  if is_marked and not has_live_member(group) then
    return { reason = 'abandoned: the group has no consumer, and the topic is full' }
  end
end

-- Dead-letters the oldest messages of a retired or abandoned group, if the group's backlog is more
-- than half of the channel. Returns whether the publisher should try again.
local function give_up_oldest(channel, group)
  local drops = drops_for_overflow(group)
  if not drops then return false end
  local AMOUNT_MAX = 50
  local lag = read_lags(channel, { group })[1]
  if 2 * lag <= channel.entries then return false end
  local amount = math.min(AMOUNT_MAX, math.ceil(lag / 10))
  drops.left = amount
  set_work_left(math.max(work_left(), 1)) -- Every call must make progress.
  for lane in string.gmatch(channel.lanes, '.') do
    -- An ordered group's stream is left out of the unread index until its in-flight message is
    -- acknowledged. That message may be dropped below, so put the stream back now. Otherwise the
    -- remaining messages would not be delivered.
    mark_unread(group, lane .. channel.name, 1)
    drop_from_stream(group, lane .. channel.name, drops)
  end
  return drops.left < amount
end

-- Returns which page of the channel's groups to check for inactivity, or false to skip the check.
-- Blocked publishers retry often, so a channel with many groups is limited to one page per second.
local function begin_check(channel)
  local MANY = 50
  local PAUSE_MS = 1000
  local key = KEYS[1] .. 'bus:ch:' .. channel.name
  if channel.group_count < MANY then return 0 end
  if math.abs(now - (tonumber(redis.call('HGET', key, 'checked') or 0) or 0)) < PAUSE_MS then
    return false
  end
  redis.call('HSET', key, 'checked', now_text)
  local checks = tonumber(redis.pcall('HINCRBY', key, 'checks', '1')) or 0
  return checks % math.ceil(channel.group_count / GROUPS_PER_CHECK)
end

-- Tries to make room in a full channel, as the header describes. Returns whether any group or
-- message was removed. Call load_groups (bus/lib/match_groups) on the channel first.
local function drop_inactive_groups(channel)
  local DROPS_MAX = 500
  local drops = { left = DROPS_MAX }
  local changed = false
  local page = begin_check(channel)
  local position = 0
  for group, status in pairs(channel.group_states) do
    local is_on_page = math.floor(position / GROUPS_PER_CHECK) == page
    if is_on_page and status == MEMBERSHIP.ACTIVE then
      local is_mailbox = string.sub(group, 1, 1) == CHANNEL.MAILBOX
      local settings = get_group_settings(group)
      if settings and settings.ephemeral and not is_mailbox and is_inactive(group) then
        remove_group(group, 'ephemeral')
        status = MEMBERSHIP.LEAVING
        redis.call('HSET', KEYS[1] .. 'bus:channel-groups:' .. channel.name, group, status)
        changed = true
      elseif give_up_oldest(channel, group) then
        changed = true
      end
    end
    if status == MEMBERSHIP.LEAVING and detach_group(channel, group, drops) then changed = true end
    position = position + 1
  end
  return changed or drops.left < DROPS_MAX
end

return { drop_inactive_groups = drop_inactive_groups }
