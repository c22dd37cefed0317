--[[
tasks/lib/clean_up_run: runs a task again after a cancel or its total timeout, so that it cleans up.

Every task with stored steps gets such a run, unless its handler has got the stop and has unwound.
So does one whose first step is a clean-up that the end of a run has refused or interrupted, for
which journal:<id> has the field has_clean_up. The field cancel_reason keeps the reason of a cancel.

The task has FLAG.CLEANS_UP from then on. It may run several times, as for the retries of a step,
until DUE.TOTAL_TIMEOUT is reached. See coordq/work/handlers/replay/errors/cancellation.py for the run.

This is a part of tasks/lib/finalize_task, and is made on first use.
]]
--- @include lib/clock
--- @include lib/event
--- @include tasks/lib/finalize_task
--- @include tasks/lib/checkpoints
--- @include tasks/lib/make_ready
--- @include tasks/lib/record
local clean_up_run = {}

function clean_up_run.is_needed(task)
  if task.state == STATE.WAITING or not has_flag(task, FLAG.HAS_JOURNAL) then return false end
  -- The steps of a task of django.tasks are only notes, and a replay would call its function.
  if string.find(option(task, OPTION.REQUIREMENT) or '', '^django%.task') then return false end
  -- Its run has not unwound, so nobody knows yet whether it has a `finally` block with a step.
  if has_flag(task, FLAG.CACHED) then return true end
  local stored = redis.pcall('HMGET', KEYS[1] .. 'journal:' .. task.id, 'has_steps', 'has_clean_up')
  return stored[1] or stored[2]
end

-- Returns what the error of a task has to add, if it is ended without such a run.
function clean_up_run.skipped_remark(task)
  return clean_up_run.is_needed(task) and '; it has not cleaned up' or ''
end

-- Returns whether a task that has to stop gets another run. The caller writes the record.
function clean_up_run.grant(task)
  local LIMIT_MS = 300000
  local timer = DUE.TOTAL_TIMEOUT .. task.id
  if has_flag(task, FLAG.CLEANS_UP) then return redis.call('ZSCORE', KEYS[1] .. 'due', timer) end
  if not clean_up_run.is_needed(task) then return false end
  add_flag(task, FLAG.CLEANS_UP)
  redis.call('SREM', KEYS[1] .. 'cancels', task.id) -- a heartbeat must not stop that run
  redis.call('ZADD', KEYS[1] .. 'due', string.format('%.0f', now + LIMIT_MS), timer)
  return true
end

-- Makes a task ready that is not running, if it gets such a run, and returns whether it does.
-- `flag` says why it has to stop, and `reason` goes into the event.
function clean_up_run.begin(task, flag, reason)
  if not clean_up_run.grant(task) then return false end
  add_flag(task, flag)
  if task.state == STATE.SUSPENDED then
    -- The wait leaves no entry, but the replay has to know that the handler had come to it.
    local wait = redis.pcall('HMGET', KEYS[1] .. 'checkpoint:' .. task.id, 'wait')[1]
    if wait then save_checkpoint(task, 'stopped_wait', wait) end
  end
  if task.state ~= STATE.READY then
    remove_from_backlog(task)
    task.state = STATE.READY
    task.version = task.version + 1
    task.since = now
    make_ready(task, true)
  end
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
  add_event(task.id, 'cancelling', task, reason)
  return true
end

-- Ends a task with FLAG.CLEANS_UP for the reason for which it had to stop.
function clean_up_run.finish(task, is_complete)
  local key = KEYS[1] .. 'journal:' .. task.id
  local remark = is_complete and ''
    or '; it has not cleaned up, since no worker could do that in time'
  if has_flag(task, FLAG.CANCEL_REQUESTED) then
    local reason = redis.pcall('HMGET', key, 'cancel_reason')[1] or 'cancelled while it ran'
    end_task(task, STATE.CANCELLED, reason_json('cancelled', reason .. remark), reason .. remark)
  else
    local failure = reason_json('deadline', 'its total timeout passed' .. remark)
    end_task(task, STATE.FAILED, failure, 'deadline')
  end
end

-- Returns the OUTCOME that counts for the run of a task that has to stop; nil if it has ended now.
-- `has_clean_up` is what its worker has reported: "1", "0", or nothing.
function clean_up_run.after_run(task, kind, has_clean_up)
  if not has_flag(task, FLAG.CLEANS_UP) then
    local has_unwound = has_clean_up == '0'
      or kind == OUTCOME.SUCCEEDED
      or (kind == OUTCOME.FAILED and has_clean_up ~= '1')
    local runs_again = not has_unwound and clean_up_run.grant(task)
    return runs_again and OUTCOME.RELEASE or kind
  end
  local UNFINISHED = OUTCOME.RETRY_STEP
    .. OUTCOME.RETRY
    .. OUTCOME.SNOOZE
    .. OUTCOME.PARK
    .. OUTCOME.RATE_LIMITED
    .. OUTCOME.REROUTE
    .. OUTCOME.HOLD
    .. OUTCOME.RELEASE
  if string.find(UNFINISHED, kind, 1, true) then return kind end
  -- The handler has returned before it got the stop, so all its work is done and none is undone.
  if kind == OUTCOME.SUCCEEDED then return kind end
  -- Without a report, a failure means that the handler could not be called.
  local is_complete = has_clean_up == '0' or (has_clean_up ~= '1' and kind ~= OUTCOME.FAILED)
  clean_up_run.finish(task, is_complete)
end
