--[[
bus/requeue_dead_letters: delivers dead letters again, to their group or their whole channel.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] ids     the stream entry IDs of up to 500 dead letters
last     cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, {how many were requeued}}; a dead letter is skipped if it or its group is gone

A group's dead letter goes to the channel !<group>, so that no other group gets it again.
Messages are requeued even if the channel is full.
]]
--- @once
--- @import spend_work, work_left from lib/work
--- @import size_of, write_channels from bus/lib/channel
--- @import delete_dead_letters from bus/lib/dead_letter_index
--- @import get_group_settings from bus/lib/group
--- @import requeue_message from bus/lib/requeue_message

local at = tonumber(table.remove(ARGV)) or ARG_INDEX.ids
local requeued = 0

-- Returns the current name of a consumer group whose listener may have been renamed since. See
-- bus/retire_group.
local function present_name(group)
  local RENAMES_MAX = 10
  for _ = 1, RENAMES_MAX do
    local successor = redis.call('GET', KEYS[1] .. 'bus:successor:' .. group)
    if not successor or get_group_settings(group) then break end
    group = successor
  end
  return group
end

-- Requeues one dead letter. Returns true if the next call must retry it, because updating the
-- channel's groups used up the work budget.
local function requeue(id)
  local entry = redis.call('XRANGE', KEYS[1] .. 'bus:dead', id, id)[1]
  if not entry then return end
  local letter = {}
  for i = 1, #entry[2], 2 do
    letter[entry[2][i]] = entry[2][i + 1]
  end
  spend_work(5 + size_of(entry[2]) / WORK.BYTES_PER_UNIT)
  local lane = letter[DEAD_FIELD.LANE]
  local header = letter[DEAD_FIELD.HEADER]
  local body = letter[DEAD_FIELD.BODY]
  local name = letter[DEAD_FIELD.CHANNEL]
  if letter[DEAD_FIELD.GROUP] ~= '' then
    name = CHANNEL.ONE_GROUP .. present_name(letter[DEAD_FIELD.GROUP])
  end
  local receivers = requeue_message(name, lane, header, body, letter[DEAD_FIELD.CHANNEL], '')
  if not receivers then return true end
  if receivers == 0 then return end
  delete_dead_letters({ id })
  requeued = requeued + 1
end

while at <= #ARGV and work_left() > 0 do
  if requeue(ARGV[at]) then break end
  at = at + 1
  spend_work(1)
end
write_channels()
local cursor = at <= #ARGV and tostring(at) or ''
return { cursor, { requeued } }
