--[[
flows/lib/reserved_room: counts the queue capacity that is reserved for starting flows.

A large flow enqueues its root nodes over several calls, both when it starts and when it is retried.
The remaining root nodes already count towards their queue's size. Otherwise, other producers could
fill the queue in between.

The field `reserved` of HASH queue:<name> has "<flow>:<tasks> " for each such flow. An entry counts
only while its flow is still starting, and tasks/lib/queue removes it some time after that.
]]
local RESERVATION = '(%w+):(%d+) '

-- Returns how much queue capacity a starting flow still needs for the root nodes that it has not
-- enqueued yet. `tasks` is the number of tasks for which it originally reserved room.
local function still_reserved(flow, tasks)
  local is_retrying = redis.pcall('HEXISTS', KEYS[1] .. 'flow:' .. flow, 'at') == 1
  if is_retrying then return tasks end
  -- Read how many root nodes have started. They are stored as children of the flow itself, so HASH
  -- edge-progress tracks them like any children. See flows/lib/propagate_completion.
  local progress = redis.call('HGET', KEYS[1] .. 'edge-progress', flow)
  local started = progress and tonumber(string.match(progress, '^%d+'))
  if not started then return 0 end
  return math.min(tasks, redis.call('LLEN', KEYS[1] .. 'children:' .. flow) - started)
end

-- Returns how much of a queue's capacity, in tasks, is reserved for flows that are still starting.
-- Also returns the queue's `reservations` string without the flows that have finished starting.
local function count_reserved(reservations)
  local total = 0
  local remaining = string.gsub(reservations, RESERVATION, function(flow, tasks)
    local left = still_reserved(flow, tonumber(tasks))
    total = total + left
    return left == 0 and '' or nil
  end)
  return total, remaining
end

return { still_reserved = still_reserved, count_reserved = count_reserved }
