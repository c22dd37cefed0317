--[[
bus/acquire_exclusive_consumer: reserves a group for one consumer, and reports pending messages.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     the group's name
ARGV[2]  consumer  the consumer's name
ARGV[3]  lease_ms  how long the reservation lasts; 0 releases it
ARGV[4...] channels  up to 64 channels to check for pending messages

Returns  {holder, status, ...}
         holder    "" on success. If another consumer has reserved the group, this is that
                   consumer's name, and nothing was changed.
         status    one number for each of `channels`. 0 means that this consumer has received all of
                   the group's messages. 1 means that some are unread. 2 means that some await
                   redelivery or are held by another consumer.

The reservation is advisory: it only excludes other callers of this script. Subscriptions with
causal order use it, because they must be the only consumer of their group.
]]
--- @import now from lib/clock
--- @import stream_key from bus/lib/acknowledge
--- @import find_holder from bus/lib/pending_entry

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
local group = ARG.group
local consumer = ARG.consumer
local lease_ms = tonumber(ARG.lease_ms)
local key = KEYS[1] .. 'bus:exclusive-consumer:' .. group
local HELD_MAX = 1000
local holder = redis.call('GET', key)
if holder and holder ~= consumer then return { holder } end
if lease_ms > 0 then
  redis.call('SET', key, consumer, 'PX', lease_ms)
else
  redis.call('DEL', key)
end

-- Returns whether an in-flight entry is overdue, or is held by anyone but this consumer.
local function is_elsewhere(stream, id, due)
  if due <= now then return true end
  local entry_holder = find_holder(stream_key(stream), group, id)
  return entry_holder ~= nil and entry_holder ~= consumer
end

-- Returns the set of channels with a message that another consumer holds or that awaits redelivery.
-- The second result is true, and the set is empty, if the group has too many in-flight messages to
-- check.
local function find_held_elsewhere()
  local held =
    redis.call('ZRANGE', KEYS[1] .. 'bus:in-flight:' .. group, 0, HELD_MAX - 1, 'WITHSCORES')
  if #held == 2 * HELD_MAX then return {}, true end
  local names = {}
  for i = 1, #held, 2 do
    local stream, name, id = string.match(held[i], '^(.([^ ]*)) (.+)$')
    if name and not names[name] then
      names[name] = is_elsewhere(stream, id, tonumber(held[i + 1]))
    end
  end
  return names, false
end

-- The channels whose groups may not have been notified of a message yet (bus/lib/announcement).
local announced = {}
for _, name in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:announcements')) do
  announced[string.match(name, '^.?([^ ]*)')] = true
end

local held_elsewhere, holds_too_many

local function status_of(channel)
  local streams = { LANE.CRITICAL .. channel, LANE.NORMAL .. channel, LANE.LOW .. channel }
  local critical, normal, low =
    unpack(redis.call('ZMSCORE', KEYS[1] .. 'bus:unread-index:' .. group, unpack(streams)))
  if announced[channel] or critical or normal or low then return BUS.HAS_UNREAD end
  if not held_elsewhere then
    held_elsewhere, holds_too_many = find_held_elsewhere()
  end
  if holds_too_many or held_elsewhere[channel] then return BUS.COMES_LATER end
  return BUS.HAS_ALL
end

local reply = { '' }
for i = ARG_INDEX.channels, #ARGV do
  reply[#reply + 1] = status_of(ARGV[i])
end
return reply
