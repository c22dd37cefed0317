--[[
lib/save_group: creates a consumer group, or changes its settings and patterns.
]]
local function save_group(group, settings, wants_events)
  local before = redis.call('HGET', KEYS[1] .. 'bus:groups', group)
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
  if wants_events then
    redis.pcall('XGROUP', 'CREATE', KEYS[1] .. 'events', group, '$', 'MKSTREAM')
  elseif before then
    redis.pcall('XGROUP', 'DESTROY', KEYS[1] .. 'events', group)
  end
  if not before or (known or '') ~= patterns then redis.call('INCR', KEYS[1] .. 'bus:version') end
  local time = redis.call('TIME')
  redis.call('HSET', KEYS[1] .. 'bus:g:' .. group, 'seen',
    string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000)))
end
