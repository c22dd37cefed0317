--[[
tasks/lib/put_backs: counts how often in a row a task was put back without using an attempt.

A task is *put back* when its run ends early and it has to run again, as after a deploy, a snooze or
an outage of the blob store. Each put-back may be legitimate, so their number is not capped. The
count lets `coordq why` show a task that is stuck in such a loop. It is reset when a run uses an
attempt or suspends, and when the task ends.

HASH put-backs:<id> exists while the task has FLAG.WAS_PUT_BACK:

  count     the number of consecutive put-backs
  reason    the reason for the last put-back
  holder    the worker process that last ran the task
  held_by   for a held task: the worker and release that first held it; see tasks/lib/hold
  retry_ms  for a held task: the shortest delay between retries, or 0 for no retries
  started_ms  for a suspect: when its latest run began; see tasks/start_suspect
]]
--- @import add_flag, has_flag, remove_flag from tasks/lib/record

-- Records that a task has to run again without having used an attempt. `reason` is shown to users
-- after the words "It was put back, because". The caller must write the record.
local function count_put_back(task, reason)
  local key = KEYS[1] .. 'put-backs:' .. task.id
  -- Use pcall, so that a corrupt key cannot abort the script.
  redis.pcall('HINCRBY', key, 'count', 1)
  redis.pcall('HSET', key, 'reason', reason, 'holder', task.worker)
  add_flag(task, FLAG.WAS_PUT_BACK)
end

local function forget_put_backs(task)
  if not has_flag(task, FLAG.WAS_PUT_BACK) then return end
  remove_flag(task, FLAG.WAS_PUT_BACK)
  redis.call('DEL', KEYS[1] .. 'put-backs:' .. task.id)
end

return { count_put_back = count_put_back, forget_put_backs = forget_put_backs }
