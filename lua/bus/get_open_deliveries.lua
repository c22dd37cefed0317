--[[
bus/get_open_deliveries: reports which consumer groups have not yet acknowledged a message.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  stream    <lane><channel>, see bus/lib/channel
ARGV[2]  entry     the entry's ID in the stream
ARGV[3...] groups  the names of up to 100 groups to check

Returns  a flat list with three values for each group that has not acknowledged the message:
         group       the group's name
         consumer    the consumer that holds the message, or "" if none does
         deliveries  how many times the message has been delivered to the group
]]
--- @import now from lib/clock
--- @import get_group_settings from bus/lib/group
--- @import extended_until from bus/lib/listener_delivery
--- @import find_holder from bus/lib/pending_entry
--- @import unread_groups from bus/lib/unread_groups

local key = KEYS[1] .. 'bus:s:' .. ARG.stream
local id = ARG.entry
local reply = {}
local unread = {}
if not redis.call('XRANGE', key, id, id)[1] then return reply end
for _, group in ipairs(unread_groups(key, id)) do
  unread[group] = true
end
for i = ARG_INDEX.groups, #ARGV do
  local group = ARGV[i]
  local consumer = ''
  local holder, deliveries
  if not unread[group] then
    holder, deliveries = find_holder(key, group, id)
  end
  if holder and holder ~= CONSUMER.NOBODY then
    local due = redis.call('ZSCORE', KEYS[1] .. 'bus:in-flight:' .. group, ARG.stream .. ' ' .. id)
    local settings = get_group_settings(group)
    if tonumber(due or 0) > now or settings and extended_until(holder, settings) > now then
      consumer = holder
    end
  end
  if holder or unread[group] then
    reply[#reply + 1] = group
    reply[#reply + 1] = consumer
    reply[#reply + 1] = deliveries or 0
  end
end
return reply
