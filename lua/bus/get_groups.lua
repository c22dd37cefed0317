--[[
bus/get_groups: returns consumer groups with their settings, counters and consumers.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     one group; "" for all
ARGV[2]  cursor    "" to begin, then what the last call returned; "" again at the end

Returns  {cursor, {{group, settings, streams, held, {counter, value, ...}, {consumer, seen_ms, ...}}, ...}}
         settings  see lib/group
         streams   how many have something unread
         held      messages that its consumers hold, or that were returned and wait
]]
--- @include lib/pages
local function describe(group, settings)
  local consumers = {}
  for _, consumer in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:consumers:' .. group)) do
    consumers[#consumers + 1] = consumer
    consumers[#consumers + 1] = redis.call('ZSCORE', KEYS[1] .. 'bus:consumer-heartbeats', consumer) or '0'
  end
  budget = budget - 8 - #consumers / 2
  return { group, settings, redis.call('ZCARD', KEYS[1] .. 'bus:unread-index:' .. group),
    redis.call('ZCARD', KEYS[1] .. 'bus:in-flight:' .. group), redis.call('HGETALL', KEYS[1] .. 'bus:g:' .. group),
      consumers }
end

local found = {}
if ARGV[1] ~= '' then
  local settings = redis.call('HGET', KEYS[1] .. 'bus:groups', ARGV[1])
  if settings then found[1] = describe(ARGV[1], settings) end
  return { '', found }
end
local cursor = scan_each('HSCAN', KEYS[1] .. 'bus:groups', ARGV[2], function(group, settings)
  found[#found + 1] = describe(group, settings)
end)
return { cursor, found }
