--[[
bus/lib/save_group: creates a consumer group, or changes its settings and patterns.

HASH bus:explicit-settings stores the settings that a subscription or bus/subscribe has set
explicitly. They take precedence over the defaults of listeners, and are removed with the group.
Each group's value is "<position>=<value> ...", where a position refers to the list of settings in
bus/lib/group.

SET bus:progress-groups lists the groups that subscribe to task.progress. That event is only written
if there is such a group.
]]
--- @import now_text from lib/clock
--- @import change_patterns from bus/lib/pattern_index
--- @import topic_matches from bus/lib/topic

local function get_explicit_settings(group)
  local named = {}
  -- The bounds of visibility_ms, deliveries, ordered, ephemeral and abandon_ms.
  local LEAST = { 100, 1, 0, 0, 0 }
  local MOST = { 86400000, 1000, 1, 1, 315360000000 }
  local stored = redis.call('HGET', KEYS[1] .. 'bus:explicit-settings', group) or ''
  for at, value in string.gmatch(stored, '([1-5])=(%d+)') do
    local position = tonumber(at)
    local number = tonumber(value)
    if number >= LEAST[position] and number <= MOST[position] then named[position] = number end
  end
  return named
end

-- Stores the settings of a group that were set explicitly. A setting is identified by its position
-- in the string `settings`. `positions` lists the settings that are being set now. `named` maps
-- position to value for earlier explicit settings that must be kept.
local function save_explicit_settings(group, named, settings, positions)
  local values = { string.match(settings, '^(%d+) (%d+) (%d) (%d) (%d+) ') }
  local words = {}
  for _, at in ipairs(positions) do
    named[tonumber(at)] = tonumber(values[tonumber(at)])
  end
  for at, value in pairs(named) do
    words[#words + 1] = string.format('%d=%.0f', at, value)
  end
  if #words == 0 then return redis.call('HDEL', KEYS[1] .. 'bus:explicit-settings', group) end
  redis.call('HSET', KEYS[1] .. 'bus:explicit-settings', group, table.concat(words, ' '))
end

local function save_group(group, settings, wants_events)
  local before = redis.call('HGET', KEYS[1] .. 'bus:groups', group)
  -- A mailbox that was created only for a session has `session_at`, and is removed once unused.
  -- Saving the group makes such a mailbox permanent. See bus/subscribe.
  if redis.pcall('HEXISTS', KEYS[1] .. 'bus:g:' .. group, 'session_at') == 1 then
    redis.call('HDEL', KEYS[1] .. 'bus:g:' .. group, 'session_at')
  end
  if before == settings then return end
  redis.call('HSET', KEYS[1] .. 'bus:groups', group, settings)
  redis.call('HDEL', KEYS[1] .. 'bus:removed-groups', group)
  local patterns = string.match(settings, '^%d+ %d+ %d %d %d+ %d ?(.*)$') or ''
  local known = redis.call('HGET', KEYS[1] .. 'bus:patterns', group)
  if patterns == '' then
    redis.call('HDEL', KEYS[1] .. 'bus:patterns', group)
  else
    redis.call('HSET', KEYS[1] .. 'bus:patterns', group, patterns)
  end
  redis.call('SREM', KEYS[1] .. 'bus:progress-groups', group)
  if wants_events then
    for pattern in string.gmatch(patterns, '[^ ]+') do
      if topic_matches(pattern, 'task.progress') then
        redis.call('SADD', KEYS[1] .. 'bus:progress-groups', group)
      end
    end
    redis.pcall('XGROUP', 'CREATE', KEYS[1] .. 'events', group, '$', 'MKSTREAM')
  elseif before then
    redis.pcall('XGROUP', 'DESTROY', KEYS[1] .. 'events', group)
  end
  if not before or (known or '') ~= patterns then
    change_patterns(group, known, patterns)
    -- bus/retire_group uses this time to tell which messages the group has missed.
    redis.call('HSET', KEYS[1] .. 'bus:g:' .. group, 'complete_since', now_text)
  end
  redis.call('HSET', KEYS[1] .. 'bus:g:' .. group, 'seen', now_text)
end

return {
  get_explicit_settings = get_explicit_settings,
  save_explicit_settings = save_explicit_settings,
  save_group = save_group,
}
