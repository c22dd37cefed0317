--[[
bus/get_groups: returns consumer groups with their settings, counters and consumers.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     the consumer group's name, or "" for all groups
ARGV[2]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, {{group, settings, streams, held, counters, consumers}, ...}}
         settings   the group's settings, in the format of bus/lib/group
         streams    the number of streams with unread messages
         held       the number of messages that consumers hold or that await redelivery
         counters   the group's counters, as {name, value, ...}
         consumers  each consumer and the time of its last heartbeat, as {name, seen_ms, ...}
]]
--- @import read_cursor, scan_members from lib/pages
--- @import spend_work from lib/work

local state = read_cursor(ARG.cursor)
local groups = {}

local function describe(group)
  local settings = redis.call('HGET', KEYS[1] .. 'bus:groups', group)
  local consumers = {}
  if not settings then return end
  for _, consumer in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:consumers:' .. group)) do
    consumers[#consumers + 1] = consumer
    consumers[#consumers + 1] = redis.call('ZSCORE', KEYS[1] .. 'bus:consumer-heartbeats', consumer)
      or '0'
  end
  spend_work(8 + #consumers / 2)
  groups[#groups + 1] = {
    group,
    settings,
    redis.call('ZCARD', KEYS[1] .. 'bus:unread-index:' .. group),
    redis.call('ZCARD', KEYS[1] .. 'bus:in-flight:' .. group),
    redis.call('HGETALL', KEYS[1] .. 'bus:g:' .. group),
    consumers,
  }
end

if ARG.group ~= '' then describe(ARG.group) end
local stopped = ARG.group == '' and scan_members('HSCAN', KEYS[1] .. 'bus:groups', state, describe)
return { stopped and cjson.encode(state) or '', groups }
