--[[
flows/lib/admit_flow: lets a flow start, or run again, if its queues have room.

A flow is accepted as a whole, and its nodes are never rejected afterwards. It needs room for the
nodes that start at once, and for one task in each of its other queues. The starting nodes may
exceed a queue's whole capacity. The flow then waits until the queue has drained to the level at
which blocked producers resume. It does not wait for an empty queue, since a busy queue is never
empty.

The caller describes this as *needs*, a line for each queue: "<queue> <tasks> <bytes>", counting the
nodes that start at once. An empty string skips the check.

coordq/work/flows/calls.py builds the string that NEED parses.
]]
--- @import count_reserved, still_reserved from flows/lib/reserved_room
--- @import begin_admission, room_in from tasks/lib/admission
--- @import get_queue_settings from tasks/lib/queue

local NEED = '(%S+) (%d+) (%d+)'

-- Returns how much free room a queue must have to accept `amount` tasks or bytes. If the amount
-- exceeds the queue's capacity (`bound`), the queue only has to drain to `resume_at`.
local function room_needed(amount, bound, resume_at)
  local can_fit = bound == 0 or tonumber(amount) <= bound
  return math.max(1, can_fit and tonumber(amount) or bound - resume_at)
end

-- Checks that a flow's tasks fit into their queues, and returns nil if they do. Otherwise returns
-- {"no-room", queue, tasks, bytes}, with the free room that the flow needs in that queue.
local function admit_flow(needs)
  begin_admission('wait')
  for queue, tasks, bytes in string.gmatch(needs, NEED) do
    local left = room_in(queue)
    if left then
      local settings = get_queue_settings(queue)
      local needed_tasks = room_needed(tasks, settings.high, settings.low)
      local needed_bytes = room_needed(bytes, settings.max_bytes, settings.max_bytes)
      if left.tasks < needed_tasks or left.bytes < needed_bytes then
        return { 'no-room', queue, needed_tasks, needed_bytes }
      end
    end
  end
  return nil
end

-- A large flow's root tasks become ready over several calls. This reserves queue room for those
-- that are not ready yet, so that other producers cannot take it in the meantime.
local function reserve_room(flow, needs)
  for queue, tasks in string.gmatch(needs, NEED) do
    if get_queue_settings(queue).bounded and still_reserved(flow, tonumber(tasks)) > 0 then
      local key = KEYS[1] .. 'queue:' .. queue
      local _, others = count_reserved(redis.call('HGET', key, 'reserved') or '')
      -- Remove any reservation that is left from when this flow was started or last retried.
      others = string.gsub(others, flow .. ':%d+ ', '')
      redis.call('HSET', key, 'reserved', others .. flow .. ':' .. tasks .. ' ')
    end
  end
end

return { admit_flow = admit_flow, reserve_room = reserve_room }
