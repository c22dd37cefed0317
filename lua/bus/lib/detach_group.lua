--[[
bus/lib/detach_group: drops a channel's messages for a group that no longer subscribes to it.

If the group still exists and is not ephemeral, its messages become dead letters instead, because a
rollback may bring back the code that subscribed to them.

The parameter `drops` is a table with these fields:

  left    how many entries this call may still drop
  reason  optional: the reason to store in the dead letters
  record  optional: a function to call instead of record_dropped
]]
--- @include bus/lib/delivery_log
--- @include bus/lib/dead_letter_message
-- Logs dropped entries, and dead-letters them if the group is permanent and still exists. `entries`
-- contains the stream fields for each ID.
local function record_dropped(group, stream, ids, entries, reason)
  local settings = get_group_settings(group)
  local headers = {}
  local kept = settings and not settings.ephemeral
  reason = reason or 'unsubscribed: no live member of the group asks for this topic'
  if not kept then reason = 'the group is not subscribed any more' end
  for i, fields in ipairs(entries) do
    headers[i] = fields[2] or ''
    if kept and fields[2] then
      add_dead_letter(group, string.sub(stream, 2), string.sub(stream, 1, 1), reason, 0, fields)
    end
  end
  log_deliveries(kept and 'dead' or 'dropped', stream, group, ids, headers, reason)
end

-- Takes up to `amount` delivered but unacknowledged entries away from a group. Returns their IDs,
-- and a matching list of their fields.
local function take_held(group, stream, amount)
  local key = KEYS[1] .. 'bus:s:' .. stream
  local ids = {}
  local entries = {}
  for i, pending_entry in ipairs(redis.call('XPENDING', key, group, '-', '+', amount)) do
    local id = pending_entry[1]
    local entry = redis.call('XRANGE', key, id, id)[1]
    ids[i] = id
    entries[i] = entry and entry[2] or {}
    redis.call('HDEL', KEYS[1] .. 'bus:delivery-notes:' .. group, stream .. ' ' .. id)
    redis.call('ZREM', KEYS[1] .. 'bus:in-flight:' .. group, stream .. ' ' .. id)
  end
  if #ids > 0 then redis.call('XACK', key, group, unpack(ids)) end
  return ids, entries
end

-- Skips entries that the group has not read. Returns their ids, and the fields of each.
local function take_unread(group, stream, amount)
  local key = KEYS[1] .. 'bus:s:' .. stream
  local ids = {}
  local entries = {}
  -- stylua: ignore
  local read = redis.call(
    'XREADGROUP', 'GROUP', group, CONSUMER.NOBODY, 'COUNT', amount, 'NOACK', 'STREAMS', key, '>'
  )
  local skipped = read and read[1] and read[1][2] or {}
  record_read(group, stream, skipped)
  for i, entry in ipairs(skipped) do
    ids[i], entries[i] = unpack(entry)
  end
  return ids, entries
end

-- Drops a group's held entries in a stream, then its unread entries. Returns true if none remain.
local function drop_from_stream(group, stream, drops)
  while drops.left > 0 and work_left > 0 do
    local amount = read_limit(string.sub(stream, 2), math.min(50, drops.left))
    local ids, entries = take_held(group, stream, amount)
    if #ids == 0 then
      ids, entries = take_unread(group, stream, amount)
    end
    if #ids == 0 then return true end
    local sizes = {}
    for i, fields in ipairs(entries) do
      sizes[i] = size_of(fields)
      spend_work(2 + sizes[i] / WORK.BYTES_PER_UNIT)
    end
    remove_acknowledged(group, stream, ids, table.concat(sizes, ' '))
    local record = drops.record or record_dropped
    record(group, stream, ids, entries, drops.reason)
    drops.left = drops.left - #ids
    spend_work(15)
    if redis.call('HEXISTS', KEYS[1] .. 'bus:removed-groups', group) == 1 then
      change_counter(group, 'dropped', #ids)
    end
  end
  return false
end

-- Drops a group's messages and detaches it from a channel. Returns false if messages remain.
local function detach_group(channel, group, drops)
  for lane in string.gmatch(channel.lanes, '.') do
    if not drop_from_stream(group, lane .. channel.name, drops) then return false end
  end
  for lane in string.gmatch(channel.lanes, '.') do
    redis.pcall('XGROUP', 'DESTROY', KEYS[1] .. 'bus:s:' .. lane .. channel.name, group)
    redis.call('ZREM', KEYS[1] .. 'bus:unread-index:' .. group, lane .. channel.name)
    redis.call('HDEL', KEYS[1] .. 'bus:ch:' .. channel.name, 'read:' .. lane .. group)
  end
  redis.call('HDEL', KEYS[1] .. 'bus:channel-groups:' .. channel.name, group)
  redis.call('HDEL', KEYS[1] .. 'bus:ch:' .. channel.name, 'done:' .. group)
  spend_work(10)
  return true
end
