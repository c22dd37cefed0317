--[[
demand/count_messages: counts the messages that consumer groups have not acknowledged.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] groups  their names

Returns  {{waiting, held}, ...} for the first of these groups, as far as lib/work allows, and for
         one at least
         waiting  messages that a consumer could get now
         held     messages that consumers hold, or that wait for their next delivery

A stream for which no work is left counts as one message, so `waiting` can be too low for a group
that is behind on very many channels.
]]
--- @include lib/clock
--- @include lib/work
--- @include bus/lib/channel
--- @include bus/lib/group
local STREAMS_MAX = 50

-- Returns what XINFO GROUPS says about a group, by field; nil if the stream does not have it.
local function stream_position(key, group)
  local groups = redis.pcall('XINFO', 'GROUPS', key)
  spend_work(5 + 2 * #groups)
  for _, fields in ipairs(groups) do
    if fields[2] == group then
      local position = {}
      for i = 1, #fields, 2 do
        position[fields[i]] = fields[i + 1]
      end
      return position
    end
  end
  return nil
end

local function count_unread(group, settings, stream)
  local key = KEYS[1] .. 'bus:s:' .. stream
  local position = stream_position(key, group)
  if not position then return 0 end
  -- Redis does not always know the lag. All entries that the group does not hold are at least as
  -- many.
  local unread = math.max(0, redis.call('XLEN', key) - position.pending)
  unread = math.min(unread, position.lag or unread)
  if not settings.ordered and not is_session(stream) then return unread end
  -- These deliver one message at a time.
  return position.pending > 0 and 0 or math.min(unread, 1)
end

local function count_messages(group)
  local settings = get_group_settings(group)
  spend_work(6)
  if not settings then return { 0, 0 } end
  local in_flight_key = KEYS[1] .. 'bus:in-flight:' .. group
  local due = redis.call('ZCOUNT', in_flight_key, '-inf', string.format('%.0f', now))
  local index_key = KEYS[1] .. 'bus:unread-index:' .. group
  local streams_left = redis.call('ZCARD', index_key)
  local unread = 0
  for _, stream in ipairs(redis.call('ZRANGE', index_key, 0, STREAMS_MAX - 1)) do
    unread = unread + count_unread(group, settings, stream)
    streams_left = streams_left - 1
    if work_left <= 0 then break end
  end
  return { due + unread + streams_left, redis.call('ZCARD', in_flight_key) - due }
end

local reply = {}
for _, group in ipairs(ARGV) do
  reply[#reply + 1] = count_messages(group)
  -- The next group should have enough left for its streams.
  if work_left <= WORK.PER_CALL / 2 then break end
end
return reply
