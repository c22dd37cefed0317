--[[
bus/acquire_exclusive_consumer: makes a consumer the only one of a group, and says what it still has to get.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     its name
ARGV[2]  consumer  its name
ARGV[3]  lease_ms  how long no other can get this; 0: gives it up
ARGV[4...]         up to 64 channels

Returns  {holder, channel, ...}
         holder   "", or the consumer that has the group: then nothing was changed
         channel  for each of them: 1 when there are messages that the group has not been given,
                  2 when some were returned, or are held by another consumer, and come later;
                  0 when there is neither: this consumer has all that the group gets from it

Other consumers are not kept from receiving: this is for those that need to be alone, to restore causal order.
]]
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
--- @include lib/clock
--- @include bus/lib/acknowledge
local group, consumer, lease_ms = ARG.group, ARG.consumer, tonumber(ARG.lease_ms)
local key, HELD_MAX = KEYS[1] .. 'bus:exclusive-consumer:' .. group, 1000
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
  local pending_entry = redis.pcall('XPENDING', stream_key(stream), group, id, id, 1)[1]
  return pending_entry and pending_entry[2] ~= consumer
end

local unread_key, held, later = KEYS[1] .. 'bus:unread-index:' .. group, nil, {}
local announced = {} -- channels whose groups may not know of a message yet, see bus/lib/announcement
for _, name in ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:announcements')) do
  announced[string.match(name, '^.?([^ ]*)')] = true
end
local function status_of(channel)
  local unread = redis.call('ZMSCORE', unread_key, 'c' .. channel, 'n' .. channel, 'l' .. channel)
  if announced[channel] or unread[1] or unread[2] or unread[3] then return 1 end
  if not held then
    held = redis.call('ZRANGE', KEYS[1] .. 'bus:in-flight:' .. group, 0, HELD_MAX - 1, 'WITHSCORES')
    for i = 1, #held < 2 * HELD_MAX and #held or 0, 2 do
      local stream, name, id = string.match(held[i], '^(.([^ ]*)) (.+)$')
      if name and not later[name] then
        later[name] = is_elsewhere(stream, id, tonumber(held[i + 1]))
      end
    end
  end
  return (later[channel] or #held == 2 * HELD_MAX) and 2 or 0
end

local reply = { '' }
for i = 4, #ARGV do
  reply[#reply + 1] = status_of(ARGV[i])
end
return reply
