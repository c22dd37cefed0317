--[[
bus/lib/channel: stores messages until every group has acknowledged them.

A *lane* is a message priority, written as one letter. A channel has a STREAM bus:s:<lane><channel>
for each lane that was used. The channel's groups are Redis consumer groups of these streams. A
variable called `stream` holds "<lane><channel>". Redis returns an entry as {id, {field, value,
...}}. Most entries have only ENTRY_FIELD.COMPACT, because each field costs time when it is read.

HASH bus:ch:<channel> has the fields of CHANNEL_FIELD, and these:
  lanes            the lanes that have a stream
  largest          an upper bound for the size of one message, in bytes
  max, bytes       the capacity, see bus/set_channel_capacity
  in, out          how many messages were published and removed
  skipped          how many evicted messages count as done for all groups at once, see
                   bus/lib/done_counters
  done:<group>     how many other messages the group has finished or was never meant to get
  read:<lane><group>  the last entry that the group has read, or that predates the group. XINFO
                      reports this too, but only for all groups at once, and there may be thousands
  full             the channel's fill level when it became full; see is_full
  checked, checks  when and how often bus/lib/drop_inactive_groups has checked its groups

Other keys:
- HASH bus:channel-groups:<channel> maps each group to its MEMBERSHIP.
- HASH bus:pending-acks:<channel> maps "<lane><entry>" to the number of groups that have yet to
  acknowledge the entry. An entry that goes to only one group is not listed.
- SET bus:full-channels lists the channels that have the field `full`.

load_channel reads a channel once per call. Code that changes its counters must set `filled` or
`freed`, and write_channels stores those channels at the end.
]]
--- @import now from lib/clock
--- @import work_left from lib/work
--- @import is_session from bus/lib/is_session

local ENTRY_BYTES = 100 -- The overhead that is counted for each entry.
local channels = {}

local function load_channel(name)
  if channels[name] then return channels[name] end
  -- stylua: ignore
  local version, lanes, used_bytes, max_entries, max_bytes, published, removed, largest, full_level,
    critical_full_at, normal_full_at, low_full_at = unpack(redis.call(
    'HMGET', KEYS[1] .. 'bus:ch:' .. name,
    CHANNEL_FIELD.VERSION, 'lanes', CHANNEL_FIELD.USED_BYTES,
    'max', 'bytes', 'in', 'out', 'largest', 'full',
    CHANNEL_FIELD.FULL_AT .. LANE.CRITICAL,
    CHANNEL_FIELD.FULL_AT .. LANE.NORMAL,
    CHANNEL_FIELD.FULL_AT .. LANE.LOW
  ))
  channels[name] = {
    name = name,
    version = version,
    lanes = lanes or '',
    used_bytes = tonumber(used_bytes) or 0,
    max_entries = tonumber(max_entries) or 0,
    max_bytes = tonumber(max_bytes) or 0,
    published = tonumber(published) or 0,
    removed = tonumber(removed) or 0,
    largest = tonumber(largest) or 0,
    full_level = tonumber(full_level),
    full_at = {
      [LANE.CRITICAL] = tonumber(critical_full_at) or 0,
      [LANE.NORMAL] = tonumber(normal_full_at) or 0,
      [LANE.LOW] = tonumber(low_full_at) or 0,
    },
  }
  return channels[name]
end

local function count_entries(channel)
  local total = 0
  for lane in string.gmatch(channel.lanes, '.') do
    total = total + redis.call('XLEN', KEYS[1] .. 'bus:s:' .. lane .. channel.name)
  end
  return total
end

-- Returns how many of a channel's messages each group has to finish in total. Subtracting the
-- channel's field done:<group> gives that group's lag.
local function count_offered(channel)
  local skipped = redis.call('HGET', KEYS[1] .. 'bus:ch:' .. channel.name, 'skipped')
  return channel.published - (tonumber(skipped) or 0)
end

-- Returns the fraction of a channel's capacity that is in use. At 1, the channel accepts no more
-- normal-priority messages.
local function fill_level(channel, entries)
  return math.max(
    entries / math.max(1, channel.max_entries),
    channel.used_bytes / math.max(1, channel.max_bytes)
  )
end

-- A channel counts as full from the moment a message finds no room until it has drained by a fifth.
-- Without this hysteresis, every acknowledgement by a slow group would clear the state.
local function is_full(channel, entries)
  local level = fill_level(channel, entries)
  return entries > 0 and (level >= 1 or level >= 0.8 * (channel.full_level or math.huge))
end

local function mark_full(channel, entries)
  if channel.full_level or entries == 0 then return end
  channel.full_level = fill_level(channel, entries)
  redis.call('HSET', KEYS[1] .. 'bus:ch:' .. channel.name, 'full', tostring(channel.full_level))
  redis.call('SADD', KEYS[1] .. 'bus:full-channels', channel.name)
end

-- Returns how many of a channel's entries can be read at once within the remaining work budget.
local function read_limit(name, wanted)
  local largest = tonumber(redis.call('HGET', KEYS[1] .. 'bus:ch:' .. name, 'largest') or 0) or 0
  local affordable = math.floor(work_left() * WORK.BYTES_PER_UNIT / (largest + 1))
  return math.max(1, math.min(wanted, 128, affordable))
end

-- Records the last of `entries` as the group's read position in the stream.
local function record_read(group, stream, entries)
  if #entries == 0 then return end
  local field = 'read:' .. string.sub(stream, 1, 1) .. group
  redis.call('HSET', KEYS[1] .. 'bus:ch:' .. string.sub(stream, 2), field, entries[#entries][1])
end

local function parse_numbers(text)
  local numbers = {}
  for number in string.gmatch(text, '[^ ]+') do
    numbers[#numbers + 1] = tonumber(number)
  end
  return numbers
end

-- Deletes entries that no group needs any more. If only one group reads the channel, everything
-- before its first pending entry can go. XTRIM does that faster than XDEL for a large batch.
local function delete_entries(group, stream, channel, ids)
  local MANY = 16
  local key = KEYS[1] .. 'bus:s:' .. stream
  local removed = 0
  if #ids >= MANY then
    local groups = redis.call('HKEYS', KEYS[1] .. 'bus:channel-groups:' .. channel.name)
    if #groups == 1 and groups[1] == group then
      local _, first_held = unpack(redis.call('XPENDING', key, group))
      local ms, number = string.match(first_held or ids[#ids], '^(%d+)-(%d+)$')
      if not first_held then number = number + 1 end
      removed = redis.call('XTRIM', key, 'MINID', ms .. '-' .. string.format('%.0f', number))
    end
  end
  if removed < #ids then removed = removed + redis.call('XDEL', key, unpack(ids)) end
  return removed
end

-- Records that a group has finished with entries, and deletes the entries that no group still
-- needs. `sizes` lists each entry's bytes, separated by spaces. `total` is their sum, or nil.
local function remove_acknowledged(group, stream, ids, sizes, total)
  if is_session(stream) then return end
  local lane = string.sub(stream, 1, 1)
  local channel = load_channel(string.sub(stream, 2))
  local pending_key = KEYS[1] .. 'bus:pending-acks:' .. channel.name
  local amount = string.format('%d', #ids)
  redis.pcall('HINCRBY', KEYS[1] .. 'bus:ch:' .. channel.name, 'done:' .. group, amount)
  local unneeded = ids
  local bytes = 0
  if redis.call('EXISTS', pending_key) == 1 then
    local fields = {}
    local updates = {}
    local obsolete = {}
    local entry_sizes = parse_numbers(sizes)
    unneeded = {}
    for i, id in ipairs(ids) do
      fields[i] = lane .. id
    end
    for i, stored in ipairs(redis.call('HMGET', pending_key, unpack(fields))) do
      local remaining = (tonumber(stored or 1) or 1) - 1
      if remaining > 0 then
        updates[#updates + 1] = fields[i]
        updates[#updates + 1] = string.format('%d', remaining)
      else
        unneeded[#unneeded + 1] = ids[i]
        bytes = bytes + entry_sizes[i] + ENTRY_BYTES
        if stored then obsolete[#obsolete + 1] = fields[i] end
      end
    end
    if #updates > 0 then redis.call('HSET', pending_key, unpack(updates)) end
    if #obsolete > 0 then redis.call('HDEL', pending_key, unpack(obsolete)) end
  elseif total then
    bytes = tonumber(total) + #ids * ENTRY_BYTES
  else
    for _, size in ipairs(parse_numbers(sizes)) do
      bytes = bytes + size + ENTRY_BYTES
    end
  end
  if #unneeded == 0 then return end
  local removed = delete_entries(group, stream, channel, unneeded)
  channel.removed = channel.removed + removed
  channel.used_bytes = math.max(0, channel.used_bytes - bytes)
  channel.freed = true
end

-- Records how many groups must acknowledge the new entries. A count of one is implicit.
local function set_pending_acks(channel, lane, ids, groups)
  if groups < 2 then return end
  local fields = {}
  local amount = string.format('%d', groups)
  for i, id in ipairs(ids) do
    fields[2 * i - 1] = lane .. id
    fields[2 * i] = amount
  end
  redis.call('HSET', KEYS[1] .. 'bus:pending-acks:' .. channel.name, unpack(fields))
end

-- Wakes the publishers that are blocked on a full channel, by pushing to the lists that they wait
-- on. There is one list per priority. A priority is skipped if:
-- - no publisher has recently found it full. Blocked publishers retry at least every two seconds,
--   so none can be waiting.
-- - it has too little room. Normal and low priority need a fifth of their capacity to be free.
local function wake_publishers(channel)
  local WANTED_MS = 2500
  local TOKENS_MAX = 64
  local entries
  for lane, full_at in pairs(channel.full_at) do
    if now - full_at <= WANTED_MS then
      local WAKE_BELOW = { [LANE.CRITICAL] = 1.1, [LANE.NORMAL] = 0.8, [LANE.LOW] = 0.64 }
      local share = WAKE_BELOW[lane]
      entries = entries or count_entries(channel)
      local has_free_bytes = channel.used_bytes < channel.max_bytes * share or entries == 0
      if has_free_bytes and entries < channel.max_entries * share then
        local key = KEYS[1] .. 'bus:space:' .. lane .. channel.name
        local tokens = {}
        for i = 1, TOKENS_MAX - redis.call('LLEN', key) do
          tokens[i] = '1'
        end
        if #tokens > 0 then redis.call('RPUSH', key, unpack(tokens)) end
        redis.call('PEXPIRE', key, WANTED_MS)
      end
    end
  end
end

local function write_channels()
  for name, channel in pairs(channels) do
    if channel.freed or channel.filled then
      -- stylua: ignore
      redis.call(
        'HSET', KEYS[1] .. 'bus:ch:' .. name,
        CHANNEL_FIELD.USED_BYTES, string.format('%d', channel.used_bytes),
        'in', string.format('%d', channel.published),
        'out', string.format('%d', channel.removed),
        'largest', string.format('%d', math.min(channel.largest, channel.used_bytes))
      )
      if channel.freed then wake_publishers(channel) end
      if channel.full_level and not is_full(channel, count_entries(channel)) then
        redis.call('HDEL', KEYS[1] .. 'bus:ch:' .. name, 'full')
        redis.call('SREM', KEYS[1] .. 'bus:full-channels', name)
      end
    end
  end
end

-- Returns an entry's header, body, expiry time and original channel, with "" for missing fields.
local function split_fields(fields)
  local header = ''
  local body = ''
  local expires_at = ''
  local channel = ''
  for i = 1, #fields, 2 do
    local name = fields[i]
    local value = fields[i + 1]
    if name == ENTRY_FIELD.COMPACT then
      local at = string.find(value, '\n', 1, true) or #value + 1
      header = string.sub(value, 1, at - 1)
      body = string.sub(value, at + 1)
    elseif name == ENTRY_FIELD.HEADER then
      header = value
    elseif name == ENTRY_FIELD.BODY or name == ENTRY_FIELD.EVENTS then
      body = value
    elseif name == ENTRY_FIELD.EXPIRES then
      expires_at = value
    elseif name == ENTRY_FIELD.ORIGINAL_CHANNEL then
      channel = value
    end
  end
  return header, body, expires_at, channel
end

local function size_of(fields)
  local header, body = split_fields(fields)
  return #header + #body
end

return {
  ENTRY_BYTES = ENTRY_BYTES,
  load_channel = load_channel,
  count_entries = count_entries,
  count_offered = count_offered,
  fill_level = fill_level,
  is_full = is_full,
  mark_full = mark_full,
  read_limit = read_limit,
  record_read = record_read,
  parse_numbers = parse_numbers,
  remove_acknowledged = remove_acknowledged,
  set_pending_acks = set_pending_acks,
  write_channels = write_channels,
  split_fields = split_fields,
  size_of = size_of,
}
