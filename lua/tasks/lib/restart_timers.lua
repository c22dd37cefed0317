--[[
tasks/lib/restart_timers: restarts an existing task's delay, queue timeout and total timeout.
]]
--- @import ready_list_of from tasks/lib/make_ready
--- @import option from tasks/lib/record
--- @import set_timers from tasks/lib/timers

local function restart_timers(task, delay_ms)
  local id = task.id
  redis.call('ZREM', KEYS[1] .. 'due', id, DUE.QUEUE_TIMEOUT .. id, DUE.TOTAL_TIMEOUT .. id)
  set_timers({
    ids = { id },
    queue = task.queue,
    list = ready_list_of(task),
    delay_ms = delay_ms,
    expires_ms = tonumber(option(task, OPTION.QUEUE_TIMEOUT) or 0),
    total_ms = tonumber(option(task, OPTION.TOTAL_TIMEOUT) or 0),
  })
end

return { restart_timers = restart_timers }
