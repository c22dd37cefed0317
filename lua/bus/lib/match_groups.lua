--[[
bus/lib/match_groups: finds the groups that get the messages of a channel.

STRING bus:version counts changes of groups and capacities; a channel with an older version is brought up to date when
it is published to and when it is cleaned up. HASH bus:patterns has the patterns of the groups that have any. A mailbox
@a belongs to group @a, the broadcast * goes to all groups @..., the channel !g to group g; the groups of a session ~s
are its participants.
]]
--- @include lib/work
local index_ranges, MANY_GROUPS = {}, 250 -- more are told of a message by bus/lib/announcement

-- Brings a channel up to date, and returns its groups: group -> '+' or '-'. Nothing is stored for a channel without any.
-- Returns nil if the work left was used up before all new groups were added: then nothing may be published to it yet.
local function update_channel_groups(channel, version)
  local key = KEYS[1] .. 'bus:channel-groups:' .. channel.name
  local groups, all = {}, redis.call('HGETALL', key)
  for i = 1, #all, 2 do
    groups[all[i]] = all[i + 1]
  end
  if channel.v == version then return groups end
  --- @include bus/lib/find_patterns
  check_index(version)
  if string.sub(channel.name, 1, 1) ~= '~' then
    local matching, added, matches, is_partial = matching_groups(channel.name), {}, 0, false
    for group in pairs(matching) do
      matches = matches + 1
      if groups[group] ~= '+' then
        is_partial = work_left <= 0 and #added > 0
        if is_partial then break end
        for lane in string.gmatch(channel.lanes, '.') do
          redis.pcall('XGROUP', 'CREATE', KEYS[1] .. 'bus:s:' .. lane .. channel.name, group, '$')
        end
        added[#added + 1], added[#added + 2] = group, '+'
        groups[group] = '+'
        spend_work(1 + 2 * #channel.lanes)
      end
    end
    if #added > 0 then redis.call('HSET', key, unpack(added)) end
    if is_partial then return nil end
    spend_work(math.min(300, math.floor(matches / 3)))
    local removed = {}
    for group, status in pairs(groups) do
      if status == '+' and not matching[group] then
        groups[group], removed[#removed + 1], removed[#removed + 2] = '-', group, '-'
      end
    end
    for i = 1, #removed, 2000 do
      redis.call('HSET', key, unpack(removed, i, math.min(i + 1999, #removed)))
    end
  end
  if next(groups) then
    channel.max, channel.bytes = capacity_of(channel.name)
    channel.v = version
    redis.call(
      'HSET',
      KEYS[1] .. 'bus:ch:' .. channel.name,
      'v',
      version,
      'max',
      channel.max,
      'bytes',
      channel.bytes
    )
  end
  return groups
end

-- Creates the stream of a lane on first use: all groups begin with the first message.
local function create_lane(channel, lane, groups)
  if string.find(channel.lanes, lane, 1, true) then return end
  for group in pairs(groups) do
    redis.pcall(
      'XGROUP',
      'CREATE',
      KEYS[1] .. 'bus:s:' .. lane .. channel.name,
      group,
      '0',
      'MKSTREAM'
    )
    spend_work(2)
  end
  channel.lanes = channel.lanes .. lane
  redis.call('HSET', KEYS[1] .. 'bus:ch:' .. channel.name, 'lanes', channel.lanes)
end
