--[[
bus/lib/detach_group: drops a channel's messages for a group that no longer subscribes to it.

If the group still exists and is not ephemeral, its messages become dead letters instead, because a
rollback may bring back the code that subscribed to them. So do the messages of a group that was
removed because it had no consumer.

The parameter `drops` is a table with these fields:

  left    how many entries this call may still drop
  reason  optional: the reason to store in the dead letters
  capped  optional: true if the dead letters count towards the cap of bus/lib/dead_letter_index
  record  optional: a function to call instead of record_dropped
]]
--- @import spend_work, work_left from lib/work
--- @import read_limit, record_read, remove_acknowledged, size_of from bus/lib/channel
--- @import cap_dead_letter from bus/lib/dead_letter_index
--- @import add_dead_letter from bus/lib/dead_letter_message
--- @import log_deliveries from bus/lib/delivery_log
--- @import change_counter, get_group_settings from bus/lib/group

-- Returns the reason to store in the dead letters of a group's dropped entries, or nil if the group
-- gets no dead letters.
local function dead_letter_reason(group, drops)
  local removal = redis.call('HGET', KEYS[1] .. 'bus:removed-groups', group) or ''
  if string.find(removal, '^abandoned') then return 'abandoned: the group had no consumer' end
  local settings = get_group_settings(group)
  if not settings or settings.ephemeral then return nil end
  return drops.reason or 'unsubscribed: no live member of the group asks for this topic'
end

-- Logs dropped entries, and dead-letters them as the header describes. `entries` contains the
-- stream fields for each ID.
local function record_dropped(group, stream, ids, entries, drops)
  local lane, channel = string.match(stream, '^(.)(.*)$')
  local reason = dead_letter_reason(group, drops)
  local headers = {}
  for i, fields in ipairs(entries) do
    headers[i] = fields[2] or ''
    if reason and fields[2] then
      local letter_id = add_dead_letter(group, channel, lane, reason, 0, fields)
      if drops.capped then cap_dead_letter(group, channel, letter_id) end
    end
  end
  if reason then return log_deliveries('dead', stream, group, ids, headers, reason) end
  log_deliveries('dropped', stream, group, ids, headers, 'the group is not subscribed any more')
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
  while drops.left > 0 and work_left() > 0 do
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
    record(group, stream, ids, entries, drops)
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

return { drop_from_stream = drop_from_stream, detach_group = detach_group }
