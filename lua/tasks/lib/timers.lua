--[[
tasks/lib/timers: starts the delay and the timeouts of tasks that enter a queue.
]]
--- @import now from lib/clock
--- @import wake_workers from tasks/lib/ready_lists

-- Starts the timers of the tasks in `tasks.ids`, which share `tasks.queue` and the ready list
-- `tasks.list`. The durations are the fields delay_ms, expires_ms (queue timeout) and total_ms
-- (total timeout). A duration of 0 means no timer.
local function set_timers(tasks)
  if math.max(tasks.delay_ms, tasks.expires_ms, tasks.total_ms) <= 0 then return end
  local scored = {}
  local function add_timer(ms, member)
    scored[#scored + 1] = string.format('%d', now + ms)
    scored[#scored + 1] = member
  end
  for _, id in ipairs(tasks.ids) do
    if tasks.delay_ms > 0 then add_timer(tasks.delay_ms, id) end
    if tasks.expires_ms > 0 then
      add_timer(tasks.delay_ms + tasks.expires_ms, DUE.QUEUE_TIMEOUT .. id)
    end
    if tasks.total_ms > 0 then add_timer(tasks.total_ms, DUE.TOTAL_TIMEOUT .. id) end
  end
  redis.call('ZADD', KEYS[1] .. 'due', unpack(scored))
  if tasks.delay_ms <= 0 then return end
  -- Idle workers sleep until the earliest timer. If the new timer is now the earliest, wake a
  -- worker so that it recomputes how long to sleep.
  local first = redis.call('ZRANGE', KEYS[1] .. 'due', 0, 0)[1]
  if string.sub(first, -LENGTH.ID) == tasks.ids[1] then
    wake_workers(tasks.queue, tasks.list, 1, true)
  end
end

return { set_timers = set_timers }
