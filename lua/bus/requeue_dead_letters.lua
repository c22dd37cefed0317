--[[
bus/requeue_dead_letters: delivers dead letters again, to their group or their whole channel.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] ids     up to 500
last     cursor    "" to begin, then what the last call returned; "" again at the end

Returns  {cursor, {how many were requeued}}; the others do not exist, or their group does not

The letter of one group goes to the channel !<group>, so that no other group gets it again.
Capacities do not apply here.
]]
--- @once
--- @include lib/clock
--- @include bus/lib/channel
--- @include bus/lib/group
--- @include bus/lib/match_groups
--- @include bus/lib/delivery_log
local at = tonumber(table.remove(ARGV)) or ARG_INDEX.ids
local version = redis.call('GET', KEYS[1] .. 'bus:version') or '0'
local requeued = 0

-- Returns true if the next call has to do it, because this one has prepared the channel for many
-- groups.
local function requeue(id)
  local entry = redis.call('XRANGE', KEYS[1] .. 'bus:dead', id, id)[1]
  if not entry then return end
  local letter = {}
  for i = 1, #entry[2], 2 do
    letter[entry[2][i]] = entry[2][i + 1]
  end
  spend_work(20 + 2 * size_of(entry[2]) / WORK.BYTES_PER_UNIT)
  local lane = letter[DEAD_FIELD.LANE]
  local header = letter[DEAD_FIELD.HEADER]
  local body = letter[DEAD_FIELD.BODY]
  local name = letter[DEAD_FIELD.CHANNEL]
  if letter[DEAD_FIELD.GROUP] ~= '' then name = CHANNEL.ONE_GROUP .. letter[DEAD_FIELD.GROUP] end
  local groups = {}
  local channel = load_channel(name)
  local group_states = update_channel_groups(channel, version)
  if not group_states then return true end
  for group in pairs(group_states) do
    groups[#groups + 1] = group
  end
  if #groups == 0 then return end
  create_lane(channel, lane, group_states)
  local stream = lane .. name
  -- stylua: ignore
  local added = redis.call(
    'XADD', KEYS[1] .. 'bus:s:' .. stream, '*',
    ENTRY_FIELD.HEADER, header,
    ENTRY_FIELD.BODY, body,
    ENTRY_FIELD.ORIGINAL_CHANNEL, letter[DEAD_FIELD.CHANNEL]
  )
  set_pending_acks(channel, lane, { added }, #groups)
  log_deliveries('requeued', stream, table.concat(groups, ','), { added }, { header })
  if #groups > MANY_GROUPS then -- the consumers that wake up tell the others
    redis.call('HSET', KEYS[1] .. 'bus:announcements', stream .. ' ' .. added, '0')
  end
  for i = 1, math.min(#groups, MANY_GROUPS) do
    mark_unread(groups[i], stream, 1)
  end
  channel.published = channel.published + 1
  channel.filled = true
  local size = #header + #body + ENTRY_BYTES
  channel.used_bytes = channel.used_bytes + size
  channel.largest = math.max(channel.largest, size)
  spend_work(3 * #groups)
  redis.call('ZADD', KEYS[1] .. 'bus:channels', string.format('%.0f', now), name)
  redis.call('XDEL', KEYS[1] .. 'bus:dead', id)
  requeued = requeued + 1
end

while at <= #ARGV and work_left > 0 do
  if requeue(ARGV[at]) then break end
  at = at + 1
  spend_work(1)
end
write_channels()
local cursor = at <= #ARGV and tostring(at) or ''
return { cursor, { requeued } }
