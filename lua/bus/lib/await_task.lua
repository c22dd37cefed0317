--[[
bus/lib/await_task: keeps the message of a durable listener pending while its task runs.

No consumer holds the message meanwhile, but it keeps its place in an ordered channel or a session.
The end of the task makes it due, and the consumer that gets it then replies and settles it. The
message also becomes due from time to time, in case the task has been lost or has no handler.

The note of the message names the task; see bus/lib/listener_delivery.
]]
--- @import now_text from lib/clock
--- @import add_markers from bus/lib/group
--- @import read_note, write_note from bus/lib/listener_delivery
--- @import find_holder from bus/lib/pending_entry
--- @import send_to_shard from shards/lib/outbox

local ENDED = '!'

-- Takes an entry back from its consumer until `due`, or until the task `task_id` ends, if any.
local function await_task(group, stream, id, task_id, due)
  local member = stream .. ' ' .. id
  local note = read_note(group, member)
  -- The task may have ended since the consumer has looked at it.
  if note.task == task_id .. ENDED then due = now_text end
  -- Only the task runs the listener, so this message cannot have crashed a worker.
  note = { crashes = 0, state = SUSPICION.NONE, route = '', tried = '', task = task_id }
  write_note(group, member, note)
  local key = KEYS[1] .. 'bus:s:' .. stream
  redis.call('XCLAIM', key, group, CONSUMER.NOBODY, 0, id, 'RETRYCOUNT', 0, 'JUSTID')
  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, due, member)
  -- Another consumer has to learn when the message is due, in case this one stops.
  add_markers(group, 1)
end

-- Makes the message of an ended task due. `delivery` is the task's OPTION.DELIVERY.
local function end_delivery(task_id, delivery)
  local place, shard, group, stream, id = string.match(delivery, '^((%d+),(.-),(.-),(.-),)')
  if not place then return end
  if shard ~= string.match(KEYS[1], '(%d+)}:$') then
    return send_to_shard(tonumber(shard), 'end-delivery', task_id, place)
  end
  local holder = find_holder(KEYS[1] .. 'bus:s:' .. stream, group, id)
  if not holder then return end
  local member = stream .. ' ' .. id
  local note = read_note(group, member)
  -- The message may have a later task by now, if its listener was renamed.
  if note.task == '' or note.task == task_id then note.task = task_id .. ENDED end
  write_note(group, member, note)
  if holder ~= CONSUMER.NOBODY then return end
  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, 'XX', now_text, member)
  add_markers(group, 1)
end

return { await_task = await_task, end_delivery = end_delivery }
