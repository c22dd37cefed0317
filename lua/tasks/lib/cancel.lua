--[[
tasks/lib/cancel: cancels a task at once, or asks its worker to stop it.

The tasks that the cancelled task has spawned are cancelled by tasks/lib/retention.
]]
--- @import add_event from lib/event
--- @import history/lib/runs as task_runs
--- @import tasks/lib/clean_up_run as clean_up_run
--- @import drop_task, end_task, reason_json, remove_from_backlog from tasks/lib/finalize_task
--- @import change_counter from tasks/lib/queue
--- @import add_flag, has_flag, save_record from tasks/lib/record
--- @import tasks/lib/retention as retention

-- Tells a running task's worker to stop it, through the worker's inbox. Heartbeats also check SET
-- cancels, in case that message is lost.
local function request_cancel(task, reason, is_ended)
  local member = task.id .. '|' .. task.fence
  if not is_ended then redis.call('SADD', KEYS[1] .. 'cancels', task.id) end
  local worker = string.match(task.worker, '^[^/]+')
  local key = KEYS[1] .. 'inbox:' .. worker
  redis.call('RPUSH', key, cjson.encode({ ['do'] = 'cancel', member = member, reason = reason }))
  redis.call('PEXPIRE', key, 60000)
end

-- Cancels an unfinished task, and returns the reply of tasks/cancel_task. With `is_forced`, the
-- task ends now, without running its clean-up steps. The caller must flush the counters and events.
local function cancel_task(task, reason, is_forced)
  -- With `is_forced`, end the task immediately. A running RQ job is an exception, because its
  -- worker would treat the lost claim as a fault and run the job again.
  if is_forced and not (task.state == STATE.RUNNING and task.name == 'rq.job') then
    if task.state == STATE.RUNNING then
      redis.call('ZREM', KEYS[1] .. 'lease', task.id .. '|' .. task.fence)
      change_counter(task.queue, 'running', -1)
      task_runs.note_run(task, task_runs.release_of(task.worker))
      request_cancel(task, 'lost', true)
      -- Reset the fencing token, so that tasks/finish answers the worker with "stale". With the
      -- same token it would answer "duplicate", as if it had stored the worker's result.
      task.fence = '0'
    else
      remove_from_backlog(task)
    end
    drop_task(task, STATE.CANCELLED, 'cancelled', reason, reason)
    return { 'cancelled' }
  end
  if has_flag(task, FLAG.CLEANS_UP) then return { 'cleans-up', task.state } end
  local has_journal = has_flag(task, FLAG.HAS_JOURNAL)
  if has_journal then
    redis.pcall('HSET', KEYS[1] .. 'journal:' .. task.id, 'cancel_reason', reason)
  end
  if task.state == STATE.RUNNING then
    if not has_flag(task, FLAG.CANCEL_REQUESTED) then
      add_flag(task, FLAG.CANCEL_REQUESTED)
      save_record(task)
      add_event(task.id, 'cancelling', task, reason)
      if has_flag(task, FLAG.NEEDS_OTHERS) then retention.cancel_children(task) end
    end
    request_cancel(task, reason)
    return { 'requested', task.worker }
  end
  if has_journal and clean_up_run.begin(task, FLAG.CANCEL_REQUESTED, reason) then
    if has_flag(task, FLAG.NEEDS_OTHERS) then retention.cancel_children(task) end
    return { 'cleans-up', task.state }
  end
  remove_from_backlog(task)
  end_task(task, STATE.CANCELLED, reason_json('cancelled', reason), reason)
  return { 'cancelled' }
end

return { request_cancel = request_cancel, cancel_task = cancel_task }
