--[[
bus/lib/find_patterns: finds the consumer groups and the size limit that apply to a channel.

Both can be configured with wildcard patterns, such as "orders.*". This module searches the index
of those patterns, which bus/lib/pattern_index maintains.
]]
-- The index has "<pattern> <group>" for a subscription, and "<pattern> #" for a size limit.
local CAPACITY_OWNER = '#'
local index_ranges = {} -- Caches index lookups for the duration of this call.

-- Returns the members of bus:pattern-index that begin with `text`. The result is cached.
local function indexed(text, limit)
  local key = KEYS[1] .. 'bus:pattern-index'
  index_ranges[text] = index_ranges[text]
    or redis.call('ZRANGEBYLEX', key, '[' .. text, '(' .. text .. '\127', 'LIMIT', '0', limit)
  return index_ranges[text]
end

-- Calls on_match(pattern, owner) for each indexed pattern that matches a topic name. It recurses
-- over the name's dot-separated words: `rest` holds the remaining words, and `prefix` is the start
-- of a pattern that matches the earlier words. For `owner`, see bus/lib/pattern_index.
local function find_patterns(on_match, rest, prefix)
  local function report(pattern)
    for _, member in ipairs(indexed(pattern .. ' ', '-1')) do
      on_match(pattern, string.sub(member, #pattern + 2))
    end
  end
  report(prefix .. '**')
  local word, more = string.match(rest, '^([^.]+)%.?(.*)$')
  for _, choice in ipairs(word and { word, '*' } or {}) do
    if more == '' then report(prefix .. choice) end
    if indexed(prefix .. choice .. '.', '1')[1] then
      find_patterns(on_match, more, prefix .. choice .. '.')
    end
  end
end

-- Rebuilds the pattern index if it is out of date, for example because a version of coordq without
-- the index has changed groups or capacities.
local function check_index(version)
  local key = KEYS[1] .. 'bus:pattern-index'
  if version == '0' or indexed('#' .. version, '1')[1] == '#' .. version then return end
  redis.call('UNLINK', key)
  local all = redis.call('HGETALL', KEYS[1] .. 'bus:patterns')
  for i = 1, #all, 2 do
    for pattern in string.gmatch(all[i + 1], '[^ ]+') do
      redis.call('ZADD', key, '0', pattern .. ' ' .. all[i])
    end
  end
  for _, name in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:capacities')) do
    redis.call('ZADD', key, '0', name .. ' #')
  end
  redis.call('ZADD', key, '0', '#' .. version)
  index_ranges = {}
end

-- Returns the set of consumer groups that receive a channel's messages.
local function matching_groups(name)
  local first = string.sub(name, 1, 1)
  local matching = {}
  if first == CHANNEL.MAILBOX or first == CHANNEL.ONE_GROUP then
    local group = first == CHANNEL.ONE_GROUP and string.sub(name, 2) or name
    if redis.call('HEXISTS', KEYS[1] .. 'bus:groups', group) == 1 then matching[group] = true end
  elseif first == CHANNEL.BROADCAST then
    for _, group in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:groups')) do
      if string.sub(group, 1, 1) == CHANNEL.MAILBOX then matching[group] = true end
    end
  else
    find_patterns(function(_, owner)
      if owner ~= CAPACITY_OWNER then matching[owner] = true end
    end, name, '')
  end
  return matching
end

-- Returns a channel's maximum entries and bytes. HASH bus:capacities maps a channel or pattern to
-- "<entries> <bytes>". An exact name takes precedence, followed by the longest matching pattern.
local function capacity_of(name)
  local MAX_ENTRIES = 10000
  local MAX_BYTES = 33554432
  local best_weight = -1
  local entries = nil
  local bytes = nil
  find_patterns(function(pattern, owner)
    local weight = pattern == name and 1000 or #pattern
    if owner ~= CAPACITY_OWNER or weight <= best_weight then return end
    local most, size =
      string.match(redis.call('HGET', KEYS[1] .. 'bus:capacities', pattern) or '', '^(%d+) (%d+)$')
    if most then
      best_weight = weight
      entries = tonumber(most)
      bytes = tonumber(size)
    end
  end, name, '')
  return entries or MAX_ENTRIES, bytes or MAX_BYTES
end

return { check_index = check_index, matching_groups = matching_groups, capacity_of = capacity_of }
