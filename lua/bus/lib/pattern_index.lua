--[[
bus/lib/pattern_index: keeps topic patterns sorted, so that matches can be found by prefix.

All members of ZSET bus:pattern-index have the score 0. There are three kinds:

  "<pattern> <group>"  a group's subscription, from HASH bus:patterns
  "<pattern> #"        a capacity setting, from HASH bus:capacities
  "#<version>"         the value of bus:version that the index reflects

If the member for the current version is missing, bus/lib/find_patterns rebuilds the index.
]]
-- Replaces the topic patterns `before` with `after` (both space-separated) in the index, and
-- increments bus:version. `owner` is the subscribing group, or "#" if the patterns select the
-- channels for a capacity setting.
local function change_patterns(owner, before, after)
  local key = KEYS[1] .. 'bus:pattern-index'
  local version = redis.call('INCR', KEYS[1] .. 'bus:version')
  -- If the index was already out of date, leave it for bus/lib/find_patterns to rebuild.
  if version > 1 and redis.call('ZREM', key, '#' .. version - 1) == 0 then return end
  for pattern in string.gmatch(before or '', '[^ ]+') do
    redis.call('ZREM', key, pattern .. ' ' .. owner)
  end
  for pattern in string.gmatch(after, '[^ ]+') do
    redis.call('ZADD', key, '0', pattern .. ' ' .. owner)
  end
  redis.call('ZADD', key, '0', '#' .. version)
end

return { change_patterns = change_patterns }
