--[[
bus/lib/done_counters: reads and writes a channel's fields done:<group>, for many groups at once.

The field done:<group> counts the channel's messages that a group has finished or does not need. The
group's lag is the channel's message count (count_offered in bus/lib/channel) minus that field.
]]
--- @import count_entries, count_offered from bus/lib/channel

local function read_done(channel, groups)
  local UNPACK_MAX = 2000
  local counts = {}
  for first = 1, #groups, UNPACK_MAX do
    local fields = {}
    for i = first, math.min(first + UNPACK_MAX - 1, #groups) do
      fields[#fields + 1] = 'done:' .. groups[i]
    end
    local stored = redis.call('HMGET', KEYS[1] .. 'bus:ch:' .. channel.name, unpack(fields))
    for _, count in ipairs(stored) do
      counts[#counts + 1] = tonumber(count) or 0
    end
  end
  return counts
end

local function change_done(channel, groups, by)
  local UNPACK_MAX = 2000
  local fields = {}
  for i, count in ipairs(read_done(channel, groups)) do
    fields[#fields + 1] = 'done:' .. groups[i]
    fields[#fields + 1] = string.format('%d', count + by)
    if #fields == UNPACK_MAX or i == #groups then
      redis.call('HSET', KEYS[1] .. 'bus:ch:' .. channel.name, unpack(fields))
      fields = {}
    end
  end
end

-- Counts an evicted message as done for the groups in `unread`, which will never receive it. If
-- these are most of the channel's groups, it takes fewer writes to increment the shared counter
-- `skipped`, and then subtract 1 for each other group. Call load_groups (bus/lib/match_groups) on
-- the channel first.
local function skip_message(channel, unread)
  if 2 * #unread <= channel.group_count then return change_done(channel, unread, 1) end
  local is_unread = {}
  local others = {}
  for _, group in ipairs(unread) do
    is_unread[group] = true
  end
  for group in pairs(channel.group_states) do
    if not is_unread[group] then others[#others + 1] = group end
  end
  redis.pcall('HINCRBY', KEYS[1] .. 'bus:ch:' .. channel.name, 'skipped', 1)
  change_done(channel, others, -1)
end

-- Returns for each group how many messages of a channel it has not finished.
local function read_lags(channel, groups)
  local entries = count_entries(channel)
  local offered = count_offered(channel)
  local lags = {}
  for i, done in ipairs(read_done(channel, groups)) do
    -- Clamp the lag, because the counters do not reflect manually deleted entries.
    lags[i] = math.max(0, math.min(offered - done, entries))
  end
  return lags
end

return { change_done = change_done, skip_message = skip_message, read_lags = read_lags }
