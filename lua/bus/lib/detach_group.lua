--[[
bus/lib/detach_group: drops the messages of a channel for a group that was removed, or does not subscribe to it any more.

A named group that still exists gets dead letters instead: the version of the code that wanted them may come back.
Needs bus/lib/channel and bus/lib/group. `work` is {left = how many entries this call may still drop}.
]]
--- @include bus/lib/delivery_log
--- @include bus/lib/dead_letter_message
-- entries: the fields of each id, as far as they exist.
local function record_dropped(group, stream, ids, entries)
  local settings, headers = get_group_settings(group), {}
  local kept = settings and not settings.ephemeral
  local reason = kept and 'unsubscribed: no live member of the group asks for this topic'
    or 'the group is not subscribed any more'
  for i, fields in ipairs(entries) do
    headers[i] = fields[2] or ''
    if kept and fields[2] then
      add_dead_letter(group, string.sub(stream, 2), string.sub(stream, 1, 1), reason, 0, fields)
    end
  end
  log_deliveries(kept and 'dead' or 'dropped', stream, group, ids, headers, reason)
end

-- Drops what a removed group holds of a stream, and then what it has not read. Returns whether that was all.
local function drop_from_stream(group, stream, work)
  local key, held = KEYS[1] .. 'bus:s:' .. stream, KEYS[1] .. 'bus:in-flight:' .. group
  while work.left > 0 and work_left > 0 do
    local ids, sizes, entries, amount =
      {}, {}, {}, read_limit(string.sub(stream, 2), math.min(50, work.left))
    for _, pending_entry in ipairs(redis.call('XPENDING', key, group, '-', '+', amount)) do
      local entry = redis.call('XRANGE', key, pending_entry[1], pending_entry[1])[1]
      ids[#ids + 1], sizes[#sizes + 1] = pending_entry[1], entry and size_of(entry[2]) or 0
      entries[#ids] = entry and entry[2] or {}
      redis.call(
        'HDEL',
        KEYS[1] .. 'bus:delivery-notes:' .. group,
        stream .. ' ' .. pending_entry[1]
      )
      redis.call('ZREM', held, stream .. ' ' .. pending_entry[1])
    end
    if #ids > 0 then
      redis.call('XACK', key, group, unpack(ids))
    else
      local read =
        redis.call('XREADGROUP', 'GROUP', group, '-', 'COUNT', amount, 'NOACK', 'STREAMS', key, '>')
      for _, entry in ipairs(read and read[1] and read[1][2] or {}) do
        ids[#ids + 1], sizes[#sizes + 1] = entry[1], size_of(entry[2])
        entries[#ids] = entry[2]
      end
    end
    if #ids == 0 then return true end
    remove_acknowledged(group, stream, ids, table.concat(sizes, ' '))
    record_dropped(group, stream, ids, entries)
    work.left = work.left - #ids
    spend_work(15)
    for _, size in ipairs(sizes) do
      spend_work(2 + size / WORK.BYTES_PER_UNIT)
    end
    if redis.call('HEXISTS', KEYS[1] .. 'bus:removed-groups', group) == 1 then
      change_counter(group, 'dropped', #ids)
    end
  end
  return false
end

-- Detaches a removed group from a channel when nothing is left to drop there.
local function detach_group(channel, group, work)
  for lane in string.gmatch(channel.lanes, '.') do
    if not drop_from_stream(group, lane .. channel.name, work) then return false end
  end
  for lane in string.gmatch(channel.lanes, '.') do
    redis.pcall('XGROUP', 'DESTROY', KEYS[1] .. 'bus:s:' .. lane .. channel.name, group)
    redis.call('ZREM', KEYS[1] .. 'bus:unread-index:' .. group, lane .. channel.name)
  end
  redis.call('HDEL', KEYS[1] .. 'bus:channel-groups:' .. channel.name, group)
  spend_work(10)
  return true
end
