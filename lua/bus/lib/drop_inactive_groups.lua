--[[
bus/lib/drop_inactive_groups: frees a full channel of the messages of inactive groups, without waiting for bus/cleanup.

An ephemeral group is inactive when its consumers have been silent for a minute, or for ten seconds since a publisher found
the channel full (field `blocks` of bus:g:<group>). Needs bus/lib/channel and bus/lib/group.
]]
--- @include bus/lib/remove_group
--- @include bus/lib/detach_group
local work, PAGE = { left = 500 }, 100

local function is_inactive(group)
  local SILENT_MS, BLOCKING_MS, key, last = 60000, 10000, KEYS[1] .. 'bus:g:' .. group, nil
  for _, consumer in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:consumers:' .. group)) do
    last = math.max(
      last or 0,
      tonumber(redis.call('ZSCORE', KEYS[1] .. 'bus:consumer-heartbeats', consumer) or 0)
    )
  end
  local times = redis.call('HMGET', key, 'seen', 'blocks')
  local blocks = tonumber(times[2] or 0) or 0
  last = last or tonumber(times[1] or 0) or 0
  if blocks < last then
    blocks = now
    redis.call('HSET', key, 'blocks', string.format('%.0f', now))
  end
  return now - last > SILENT_MS or now - blocks > BLOCKING_MS
end

-- Many groups take long to check, and refused publishers come back often: so once a second is enough for those, and for
-- a page of them. Returns the number of the page, or false.
local function begin_check(channel)
  local MANY, PAUSE_MS, key = 50, 1000, KEYS[1] .. 'bus:ch:' .. channel.name
  if channel.group_count < MANY then return 0 end
  if math.abs(now - (tonumber(redis.call('HGET', key, 'checked') or 0) or 0)) < PAUSE_MS then
    return false
  end
  redis.call('HSET', key, 'checked', string.format('%.0f', now))
  return (tonumber(redis.pcall('HINCRBY', key, 'checks', '1')) or 0)
    % math.ceil(channel.group_count / PAGE)
end

-- Returns whether the groups or the entries of the channel have changed.
local function drop_inactive_groups(channel)
  local changed, left, page, at = false, work.left, begin_check(channel), 0
  for group, status in pairs(channel.group_states) do
    local checks = math.floor(at / PAGE) == page
    local settings = checks
      and status == '+'
      and string.sub(group, 1, 1) ~= '@'
      and get_group_settings(group)
    if settings and settings.ephemeral and is_inactive(group) then
      remove_group(group, 'ephemeral')
      redis.call('HSET', KEYS[1] .. 'bus:channel-groups:' .. channel.name, group, '-')
      changed, status = true, '-'
    end
    if status == '-' and detach_group(channel, group, work) then changed = true end
    at = at + 1
  end
  return changed or work.left < left
end
