--[[
bus/lib/channel: stores messages until every group has acknowledged them.

A channel has a STREAM for each priority that was used, bus:s:<lane><channel>, with lane c, n or l. Its groups are
native consumer groups of these streams. In the code a stream is named by <lane><channel>.
An entry has the fields h header, b body, and perhaps x when it expires or c its original channel. Most have only m
instead, "<header>\n<body>", because each field costs time when it is read.
HASH bus:ch:<channel>
  v      the version of the subscriptions that bus:channel-groups:<channel> is up to date with, see bus/lib/match_groups
  lanes  those that have a stream
  b      bytes of all messages here: their fields, and a hundred for each entry
  largest     no message here has more bytes
  max, bytes  the capacity, see bus/set_channel_capacity
  in, out     messages published and removed since the channel was created
  wc, wn, wl  when a publisher of a lane last found the channel full, in milliseconds
  checked, checks  when its groups were last checked, if they are many, and how often: see bus/lib/drop_inactive_groups
HASH bus:channel-groups:<channel>: its groups, marked + or, when they are being removed, -
HASH bus:pending-acks:<channel>: <lane><entry> -> how many groups have not acknowledged it yet, for entries that
  more than one group gets; an entry that is not listed waits for one.

Records are read once in a call and written at its end by write_channels.
]]
--- @include lib/work
local ENTRY_BYTES = 100
local channels = {}

local function load_channel(name)
  if channels[name] then return channels[name] end
  local read = redis.call(
    'HMGET',
    KEYS[1] .. 'bus:ch:' .. name,
    'v',
    'lanes',
    'b',
    'max',
    'bytes',
    'in',
    'out',
    'wc',
    'wn',
    'wl',
    'largest'
  )
  for i = 3, 11 do
    read[i] = read[i] and tonumber(read[i]) or 0
  end
  channels[name] = {
    name = name,
    v = read[1],
    lanes = read[2] or '',
    b = read[3],
    max = read[4],
    bytes = read[5],
    published = read[6],
    removed = read[7],
    c = read[8],
    n = read[9],
    l = read[10],
    largest = read[11],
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

-- Returns how many entries of a channel to read at once, so that their bytes fit into the work left.
local function read_limit(name, wanted)
  local largest = tonumber(redis.call('HGET', KEYS[1] .. 'bus:ch:' .. name, 'largest') or 0) or 0
  return math.max(
    1,
    math.min(wanted, 128, math.floor(work_left * WORK.BYTES_PER_UNIT / (largest + 1)))
  )
end

-- Returns how much of its capacity a channel offers a lane: low ones get less, critical ones some more.
local function capacity_share(lane)
  return lane == 'c' and 1.1 or lane == 'l' and 0.8 or 1
end

-- The turns of a session are kept as long as the session.
local function is_session(stream)
  return string.sub(stream, 2, 2) == '~'
end

local function parse_numbers(text)
  local numbers = {}
  for number in string.gmatch(text, '[^ ]+') do
    numbers[#numbers + 1] = tonumber(number)
  end
  return numbers
end

-- Deletes entries that no group needs any more. If only one group reads the channel, everything before the first
-- entry that it holds can be trimmed: whole nodes of the stream at once.
local function delete_entries(group, stream, channel, ids)
  local MANY, key, removed = 16, KEYS[1] .. 'bus:s:' .. stream, 0
  if #ids >= MANY then
    local groups = redis.call('HKEYS', KEYS[1] .. 'bus:channel-groups:' .. channel.name)
    if #groups == 1 and groups[1] == group then
      local first = redis.call('XPENDING', key, group)[2]
      local ms, number = string.match(first or ids[#ids], '^(%d+)-(%d+)$')
      removed = redis.call(
        'XTRIM',
        key,
        'MINID',
        ms .. '-' .. string.format('%.0f', first and number or number + 1)
      )
    end
  end
  return removed < #ids and removed + redis.call('XDEL', key, unpack(ids)) or removed
end

-- Notes that one more group is done with some entries, and deletes those that no group needs any more. sizes:
-- "number number ...", bytes of their fields. total: the sum of these, if it is known.
local function remove_acknowledged(group, stream, ids, sizes, total)
  if is_session(stream) then return end
  local lane, channel = string.sub(stream, 1, 1), load_channel(string.sub(stream, 2))
  local pending_key, unneeded, bytes = KEYS[1] .. 'bus:pending-acks:' .. channel.name, ids, 0
  if redis.call('EXISTS', pending_key) == 1 then
    local fields, updates, obsolete, numbers = {}, {}, {}, parse_numbers(sizes)
    unneeded = {}
    for i, id in ipairs(ids) do
      fields[i] = lane .. id
    end
    for i, stored in ipairs(redis.call('HMGET', pending_key, unpack(fields))) do
      local remaining = (tonumber(stored or 1) or 1) - 1
      if remaining > 0 then
        updates[#updates + 1], updates[#updates + 2] = fields[i], string.format('%d', remaining)
      else
        unneeded[#unneeded + 1] = ids[i]
        bytes = bytes + numbers[i] + ENTRY_BYTES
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
  channel.removed, channel.b, channel.freed =
    channel.removed + removed, math.max(0, channel.b - bytes), true
end

-- New entries are kept until each of several groups has acknowledged them.
local function set_pending_acks(channel, lane, ids, groups)
  if groups < 2 then return end
  local fields, amount = {}, string.format('%d', groups)
  for i, id in ipairs(ids) do
    fields[2 * i - 1], fields[2 * i] = lane .. id, amount
  end
  redis.call('HSET', KEYS[1] .. 'bus:pending-acks:' .. channel.name, unpack(fields))
end

-- Wakes publishers that wait for room with tokens, for each lane apart, if any of them asked lately; they ask again
-- at least every two seconds. Publishers of normal and low messages are woken in bulk, when a fifth of the capacity
-- is free.
local function wake_publishers(channel)
  local WANTED_MS, TOKENS_MAX = 2500, 64
  if now - math.max(channel.c, channel.n, channel.l) > WANTED_MS then return end
  local entries = count_entries(channel)
  for lane in string.gmatch('cnl', '.') do
    if now - channel[lane] <= WANTED_MS then
      local share = lane == 'c' and 1.1 or lane == 'n' and 0.8 or 0.64
      if entries < channel.max * share and (channel.b < channel.bytes * share or entries == 0) then
        local key, tokens = KEYS[1] .. 'bus:space:' .. lane .. channel.name, {}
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
      redis.call(
        'HSET',
        KEYS[1] .. 'bus:ch:' .. name,
        'b',
        string.format('%d', channel.b),
        'in',
        string.format('%d', channel.published),
        'out',
        string.format('%d', channel.removed),
        'largest',
        string.format('%d', math.min(channel.largest, channel.b))
      )
      if channel.freed then wake_publishers(channel) end
    end
  end
end

-- Returns the header and the body of an entry, when it expires, and its original channel; "" for what it lacks.
local function split_fields(fields)
  local header, body, ends, channel = '', '', '', ''
  for i = 1, #fields, 2 do
    local name, value = fields[i], fields[i + 1]
    if name == 'm' then
      local at = string.find(value, '\n', 1, true) or #value + 1
      header, body = string.sub(value, 1, at - 1), string.sub(value, at + 1)
    elseif name == 'h' then
      header = value
    elseif name == 'b' or name == 'e' then
      body = value
    elseif name == 'x' then
      ends = value
    elseif name == 'c' then
      channel = value
    end
  end
  return header, body, ends, channel
end

local function size_of(fields)
  local header, body = split_fields(fields)
  return #header + #body
end
