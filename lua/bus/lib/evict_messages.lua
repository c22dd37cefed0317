--[[
bus/lib/evict_messages: makes dead letters of low messages that nobody holds, to make room for others.

Defines evict_low; needs bus/lib/channel, bus/lib/group, bus/lib/delivery_log and bus/lib/dead_letter_message.
]]
--- @include bus/lib/unread_groups
local holding, lookups_left = nil, 1000 -- groups that may hold an entry, those that held the last one first
local function is_held(channel, id)
  for at, group in ipairs(holding) do
    if
      redis.call('ZSCORE', KEYS[1] .. 'bus:in-flight:' .. group, 'l' .. channel.name .. ' ' .. id)
    then
      holding[1], holding[at], lookups_left = group, holding[1], lookups_left - at
      return true
    end
  end
  return false
end

-- Evicts the oldest low messages until one of `size` has room in `lane`; returns whether it has, or nil
-- if the next call must go on.
local function evict_low(channel, lane, size, has_room)
  local PAGE, SCAN_MAX = read_limit(channel.name, 4), 200
  if work_left <= 0 then return nil end
  local key, from, scanned = KEYS[1] .. 'bus:s:l' .. channel.name, '-', 0
  while scanned < SCAN_MAX and lookups_left > 0 and string.find(channel.lanes, 'l', 1, true) do
    local page = redis.call('XRANGE', key, from, '+', 'COUNT', PAGE)
    for _, entry in ipairs(page) do
      local unread -- a group that has not read an entry holds no later one either
      if not holding then
        unread, holding = unread_groups(key, entry[1])
      end
      if not is_held(channel, entry[1]) then
        add_dead_letter('', channel.name, 'l', 'shed', 0, entry[2])
        local groups = table.concat(unread or unread_groups(key, entry[1]), ',')
        log_deliveries('dead', 'l' .. channel.name, groups, { entry[1] }, { entry[2][2] }, 'shed')
        redis.call('XDEL', key, entry[1])
        redis.call('HDEL', KEYS[1] .. 'bus:pending-acks:' .. channel.name, 'l' .. entry[1])
        channel.entries, channel.removed = channel.entries - 1, channel.removed + 1
        channel.b = math.max(0, channel.b - size_of(entry[2]) - ENTRY_BYTES)
        channel.filled = true
        spend_work(20 + 3 * channel.group_count)
        if has_room(channel, lane, size) then
          return true
        elseif work_left <= 0 then
          return nil
        end
      end
      from = '(' .. entry[1]
    end
    scanned = scanned + #page
    spend_work(2 * #page)
    if #page < PAGE then break end
  end
  return false
end
