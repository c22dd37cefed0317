--[[
bus/acquire_exclusive_consumer: makes a consumer the only one of its group, and says what it lacks.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     its name
ARGV[2]  consumer  its name
ARGV[3]  lease_ms  how long no other can get this; 0: gives it up
ARGV[4...] channels  up to 64

Returns  {holder, channel, ...}
         holder   "", or the consumer that has the group: then nothing was changed
         channel  for each of them: 1 when there are messages that the group has not been given,
                  2 when some were returned, or are held by another consumer, and come later;
                  0 when there is neither: this consumer has all that the group gets from it

Other consumers are not kept from receiving: this is for those that need to be alone, to restore
causal order.
]]
-- A full Redis allows this first write, and then all others.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
--- @include lib/clock
--- @include bus/lib/acknowledge
--- @include bus/lib/pending_entry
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

-- Whether an entry that the group holds, and that is due at a moment, is not with this consumer.
local function is_elsewhere(stream, id, due)
  if due <= now then return true end
  local entry_holder = find_holder(stream_key(stream), group, id)
  return entry_holder ~= nil and entry_holder ~= consumer
end

-- Returns the set of the channels with such entries, and whether there are too many to look at.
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

-- channels whose groups may not know of a message yet, see bus/lib/announcement
local announced = {}
for _, name in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:announcements')) do
  announced[string.match(name, '^.?([^ ]*)')] = true
end

local held_elsewhere, holds_too_many

local function status_of(channel)
  local HAS_ALL = 0
  local HAS_UNREAD = 1
  local COMES_LATER = 2
  local streams = { LANE.CRITICAL .. channel, LANE.NORMAL .. channel, LANE.LOW .. channel }
  local critical, normal, low =
    unpack(redis.call('ZMSCORE', KEYS[1] .. 'bus:unread-index:' .. group, unpack(streams)))
  if announced[channel] or critical or normal or low then return HAS_UNREAD end
  if not held_elsewhere then
    held_elsewhere, holds_too_many = find_held_elsewhere()
  end
  if holds_too_many or held_elsewhere[channel] then return COMES_LATER end
  return HAS_ALL
end

local reply = { '' }
for i = ARG_INDEX.channels, #ARGV do
  reply[#reply + 1] = status_of(ARGV[i])
end
return reply
