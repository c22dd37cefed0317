--[[
flows/lib/admit_flow: lets a flow start, or run again, if its queues have room.

A flow is accepted as a whole, and its nodes are never refused afterwards. It needs room for the
nodes that start at once, and for one task in each of its other queues. A flow with more such nodes
than a queue's bounds needs that whole queue, or it could never start.

The caller describes this as *needs*, a line for each queue: "<queue> <tasks> <bytes>", counting the
nodes that start at once. A flow that is forced has no needs.
]]
--- @include flows/lib/reserved_room
--- @include tasks/lib/admission
--- @include tasks/lib/queue
local NEED = '(%S+) (%d+) (%d+)'

local function clip_need(amount, bound)
  amount = math.max(1, tonumber(amount))
  return bound > 0 and math.min(amount, bound) or amount
end

-- Returns nil, or the reply {"no-room", queue, tasks, bytes} with the room that is missing.
local function admit_flow(needs)
  begin_admission('wait')
  for queue, tasks, bytes in string.gmatch(needs, NEED) do
    local left = room_in(queue)
    if left then
      local settings = get_queue_settings(queue)
      local needed_tasks = clip_need(tasks, settings.high)
      local needed_bytes = clip_need(bytes, settings.max_bytes)
      if left.tasks < needed_tasks or left.bytes < needed_bytes then
        return { 'no-room', queue, needed_tasks, needed_bytes }
      end
    end
  end
  return nil
end

-- Keeps the room of an admitted flow, if this call has not made all its first nodes ready.
local function reserve_room(flow, needs)
  for queue, tasks in string.gmatch(needs, NEED) do
    if get_queue_settings(queue).bounded and still_reserved(flow, tonumber(tasks)) > 0 then
      local key = KEYS[1] .. 'queue:' .. queue
      local others = redis.call('HGET', key, 'reserved') or ''
      redis.call('HSET', key, 'reserved', others .. flow .. ':' .. tasks .. ' ')
    end
  end
end
