--[[
bus/lib/match_groups: finds the groups that get the messages of a channel.

STRING bus:version is incremented whenever a subscription or a channel's capacity changes. Each
channel caches its groups along with that version. If the cache is outdated, the next publish or
cleanup recomputes it. A topic goes to the groups with a matching pattern in HASH bus:patterns.
CHANNEL lists the other kinds of channels.
]]
--- @import spend_work, work_left from lib/work
--- @import count_entries, count_offered from bus/lib/channel
--- @import capacity_of, check_index, matching_groups from bus/lib/find_patterns

-- A channel with more groups than this notifies them in pages, through bus/lib/announcement.
local MANY_GROUPS = 250

-- Marks a channel's existing messages as done for new groups. See bus/lib/channel.
local function skip_earlier_messages(channel, new_groups)
  if #new_groups == 0 or channel.published == 0 then return end
  local function set_for_all(prefix, value)
    local fields = {}
    for i, group in ipairs(new_groups) do
      fields[2 * i - 1] = prefix .. group
      fields[2 * i] = value
    end
    redis.call('HSET', KEYS[1] .. 'bus:ch:' .. channel.name, unpack(fields))
  end
  set_for_all('done:', string.format('%d', count_offered(channel)))
  for lane in string.gmatch(channel.lanes, '.') do
    local key = KEYS[1] .. 'bus:s:' .. lane .. channel.name
    local last = redis.call('XREVRANGE', key, '+', '-', 'COUNT', 1)[1]
    if last then set_for_all('read:' .. lane, last[1]) end
  end
end

-- Attaches newly subscribed groups to a channel. Returns false if the work budget ran out before
-- all were attached.
local function add_groups(channel, groups, matching)
  local added = {}
  local new_groups = {}
  local matches = 0
  local is_partial = false
  for group in pairs(matching) do
    matches = matches + 1
    if groups[group] ~= MEMBERSHIP.ACTIVE then
      is_partial = work_left() <= 0 and #added > 0
      if is_partial then break end
      for lane in string.gmatch(channel.lanes, '.') do
        redis.pcall('XGROUP', 'CREATE', KEYS[1] .. 'bus:s:' .. lane .. channel.name, group, '$')
      end
      -- A group that resubscribes before it was fully removed keeps its read position, so it does
      -- not count as new.
      if not groups[group] then new_groups[#new_groups + 1] = group end
      added[#added + 1] = group
      added[#added + 1] = MEMBERSHIP.ACTIVE
      groups[group] = MEMBERSHIP.ACTIVE
      spend_work(1 + 2 * #channel.lanes)
    end
  end
  if #added > 0 then
    redis.call('HSET', KEYS[1] .. 'bus:channel-groups:' .. channel.name, unpack(added))
  end
  skip_earlier_messages(channel, new_groups)
  if is_partial then return false end
  spend_work(math.min(300, math.floor(matches / 3)))
  return true
end

local function mark_leaving_groups(channel, groups, matching)
  local UNPACK_MAX = 2000
  local key = KEYS[1] .. 'bus:channel-groups:' .. channel.name
  local leaving = {}
  for group, status in pairs(groups) do
    if status == MEMBERSHIP.ACTIVE and not matching[group] then
      groups[group] = MEMBERSHIP.LEAVING
      leaving[#leaving + 1] = group
      leaving[#leaving + 1] = MEMBERSHIP.LEAVING
    end
  end
  for i = 1, #leaving, UNPACK_MAX do
    redis.call('HSET', key, unpack(leaving, i, math.min(i + UNPACK_MAX - 1, #leaving)))
  end
end

-- Recomputes the groups of a channel, after subscriptions have changed.
local function match_again(channel, groups, version)
  check_index(version)
  if string.sub(channel.name, 1, 1) ~= CHANNEL.SESSION then
    local matching = matching_groups(channel.name)
    if not add_groups(channel, groups, matching) then return nil end
    mark_leaving_groups(channel, groups, matching)
  end
  if next(groups) then -- nothing is stored for a channel without groups
    channel.max_entries, channel.max_bytes = capacity_of(channel.name)
    channel.version = version
    -- stylua: ignore
    redis.call(
      'HSET', KEYS[1] .. 'bus:ch:' .. channel.name,
      CHANNEL_FIELD.VERSION, version,
      'max', channel.max_entries,
      'bytes', channel.max_bytes
    )
  end
  return groups
end

-- Returns a table that maps each of a channel's groups to its MEMBERSHIP. Recomputes the groups
-- first if subscriptions have changed. Returns nil if the work budget ran out before all new groups
-- were added, in which case this call must not publish to the channel.
local function update_channel_groups(channel, version)
  local groups = {}
  local stored = redis.call('HGETALL', KEYS[1] .. 'bus:channel-groups:' .. channel.name)
  for i = 1, #stored, 2 do
    groups[stored[i]] = stored[i + 1]
  end
  if channel.version == version then return groups end
  return match_again(channel, groups, version)
end

-- Loads a channel's groups and entry count for publishing. Returns false if the work budget ran out
-- and the next call must resume.
local function load_groups(channel, version)
  if channel.group_states then return true end
  channel.group_states = update_channel_groups(channel, version)
  if not channel.group_states then return false end
  local active = {}
  local count = 0
  for group, status in pairs(channel.group_states) do
    count = count + 1
    if status == MEMBERSHIP.ACTIVE then active[#active + 1] = group end
  end
  channel.group_count = count
  channel.active_groups = #active
  channel.group_names = table.concat(active, ',')
  channel.entries = count_entries(channel)
  if channel.entries == 0 then channel.used_bytes = 0 end
  return true
end

-- Creates a channel's stream for one priority (lane), unless it exists. Each group will read the
-- stream from its first message.
local function create_lane(channel, lane, groups)
  if string.find(channel.lanes, lane, 1, true) then return end
  for group in pairs(groups) do
    -- stylua: ignore
    redis.pcall(
      'XGROUP', 'CREATE', KEYS[1] .. 'bus:s:' .. lane .. channel.name, group, '0', 'MKSTREAM'
    )
    spend_work(2)
  end
  channel.lanes = channel.lanes .. lane
  redis.call('HSET', KEYS[1] .. 'bus:ch:' .. channel.name, 'lanes', channel.lanes)
end

return {
  MANY_GROUPS = MANY_GROUPS,
  update_channel_groups = update_channel_groups,
  load_groups = load_groups,
  create_lane = create_lane,
}
