--[[
limits/lib/charge_spending: charges a run's spending to its task's quotas.
]]
--- @import write_events from lib/event
--- @import limits/lib/limit_state as limits
--- @import write_counters from tasks/lib/queue
--- @import format_record, load_record from tasks/lib/record

-- Records `run_total`, the total spent so far by the run under `claim` ("id|fence").
local function charge_spending(claim, run_total)
  if redis.call('EXISTS', KEYS[1] .. 'limits') == 0 then return end
  local task = load_record(string.sub(claim, 1, LENGTH.ID))
  if not task then return end
  -- This script must work at maxmemory. Redis checks its memory limit only on a script's first
  -- write, so begin with a write that needs no memory.
  redis.call('PERSIST', KEYS[1] .. 'lease')
  local flags = task.flags
  limits.charge_run(task, string.sub(claim, LENGTH.ID + 2), run_total)
  if task.flags ~= flags then
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
  end
  write_counters()
  write_events()
end

return { charge_spending = charge_spending }
