--[[
bus/lib/evict_messages: makes room in a full channel by dead-lettering low-priority messages.

bus/publish uses this module if the publisher chose `shed` as its policy for a full channel. The
oldest messages are evicted first, except those that a consumer is handling. Call load_groups
(bus/lib/match_groups) on the channel first.
]]
--- @import spend_work, work_left from lib/work
--- @import ENTRY_BYTES, read_limit, size_of from bus/lib/channel
--- @import cap_dead_letter from bus/lib/dead_letter_index
--- @import add_dead_letter from bus/lib/dead_letter_message
--- @import log_deliveries from bus/lib/delivery_log
--- @import skip_message from bus/lib/done_counters
--- @import unread_groups from bus/lib/unread_groups

-- Returns the position in `groups` of the first group that holds an entry, or nil.
local function find_holding_group(groups, stream, id)
  for position, group in ipairs(groups) do
    if redis.call('ZSCORE', KEYS[1] .. 'bus:in-flight:' .. group, stream .. ' ' .. id) then
      return position
    end
  end
  return nil
end

-- Moves a low-priority message to the dead letters. `unread` lists the groups that have not read
-- the message; they share a single dead letter.
local function evict_entry(channel, id, fields, unread)
  local stream = LANE.LOW .. channel.name
  local header = fields[2]
  local letter_id = add_dead_letter('', channel.name, LANE.LOW, 'shed', 0, fields)
  cap_dead_letter('', channel.name, letter_id)
  log_deliveries('dead', stream, table.concat(unread, ','), { id }, { header }, 'shed')
  redis.call('XDEL', KEYS[1] .. 'bus:s:' .. stream, id)
  redis.call('HDEL', KEYS[1] .. 'bus:pending-acks:' .. channel.name, LANE.LOW .. id)
  skip_message(channel, unread)
  channel.entries = channel.entries - 1
  channel.removed = channel.removed + 1
  channel.used_bytes = math.max(0, channel.used_bytes - size_of(fields) - ENTRY_BYTES)
  -- Mark the channel as changed. Use `filled` rather than `freed`, which would wake other
  -- publishers although the room is meant for the caller's message.
  channel.filled = true
  spend_work(20 + 3 * channel.group_count)
end

-- Evicts low-priority messages until has_room() is true, and then returns 'room'. Returns 'full' if
-- nothing more can be evicted, or 'paused' if the work budget ran out and the next call must
-- resume.
local function evict_low(channel, has_room)
  local SCANNED_MAX = 200
  local LOOKUPS_MAX = 1000
  if work_left() <= 0 then return 'paused' end
  if not string.find(channel.lanes, LANE.LOW, 1, true) then return 'full' end
  local stream = LANE.LOW .. channel.name
  local key = KEYS[1] .. 'bus:s:' .. stream
  local page_size = read_limit(channel.name, 4)
  local from = '-'
  local scanned = 0
  local lookups = 0
  -- The groups whose consumers may be handling a message in this stream. The list is computed once,
  -- from the groups that have read the oldest entry. No other group can have read a later entry.
  local holders
  while scanned < SCANNED_MAX and lookups < LOOKUPS_MAX do
    local page = redis.call('XRANGE', key, from, '+', 'COUNT', page_size)
    for _, entry in ipairs(page) do
      local id, fields = unpack(entry)
      local unread
      if not holders then
        unread, holders = unread_groups(key, id)
      end
      local position = find_holding_group(holders, stream, id)
      if position then
        lookups = lookups + position
        -- Move the group that holds this entry to the front, since it probably holds the next too.
        holders[1], holders[position] = holders[position], holders[1]
      else
        evict_entry(channel, id, fields, unread or unread_groups(key, id))
        if has_room() then return 'room' end
        if work_left() <= 0 then return 'paused' end
      end
      from = '(' .. id
    end
    scanned = scanned + #page
    spend_work(2 * #page)
    if #page < page_size then break end
  end
  return 'full'
end

return { evict_low = evict_low }
