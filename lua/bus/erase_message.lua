--[[
bus/erase_message: removes a message from its channel or session, for all groups.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  stream    "<lane><channel>"
ARGV[2]  entry     the ID of the stream entry
ARGV[3]  action    "spare"   deletes the message unless a consumer holds it
                   "take"    also takes it away from such consumers
                   "delete"  also deletes the turn of a session, which the other actions keep

Returns  1 if a consumer held the message, else 0
]]
--- @import release_messages, stream_key from bus/lib/acknowledge
--- @import ENTRY_BYTES, load_channel, size_of, write_channels from bus/lib/channel
--- @import change_done from bus/lib/done_counters
--- @import is_session from bus/lib/is_session
--- @import find_holder from bus/lib/pending_entry
--- @import unread_groups from bus/lib/unread_groups

local stream, id = ARG.stream, ARG.entry
local key = stream_key(stream)
local entry = redis.call('XRANGE', key, id, id)[1]
if not entry then return 0 end
-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
local size = size_of(entry[2])
local unread, may_hold = unread_groups(key, id)

local holding = {}
local is_in_use = false
for _, group in ipairs(may_hold) do
  local holder = find_holder(key, group, id)
  if holder then holding[#holding + 1] = group end
  if holder and holder ~= CONSUMER.NOBODY then is_in_use = true end
end
if is_in_use and ARG.action == 'spare' then return 1 end

for _, group in ipairs(holding) do
  redis.call('XACK', key, group, id)
  release_messages(group, stream, { id }, tostring(size))
end
if is_session(stream) then
  if ARG.action == 'delete' then redis.call('XDEL', key, id) end
elseif redis.call('XDEL', key, id) == 1 then
  -- The entry was still there, because some groups had yet to read it.
  local lane, name = string.match(stream, '^(.)(.*)$')
  local channel = load_channel(name)
  redis.call('HDEL', KEYS[1] .. 'bus:pending-acks:' .. name, lane .. id)
  change_done(channel, unread, 1)
  channel.removed = channel.removed + 1
  channel.used_bytes = math.max(0, channel.used_bytes - size - ENTRY_BYTES)
  channel.freed = true
end
write_channels()
return is_in_use and 1 or 0
