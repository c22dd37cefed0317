--[[
tasks/lib/clean_up_run: runs a task again after a cancel or its total timeout, so that it cleans up.

Only a task whose handler has stopped inside a `try` with clean-up steps gets such a run. Its worker
reports that with the outcome, and journal:<id> then has the field has_clean_up. The field
cancel_reason keeps the reason of a cancel until the task ends.

The task has FLAG.CLEANS_UP from then on. It may run several times, as for the retries of a step,
until DUE.TOTAL_TIMEOUT is reached. See coordq/work/handlers/replay/cancellation.py for the run.

This is a part of tasks/lib/finalize_task, and is made on first use.
]]
--- @include lib/clock
--- @include lib/event
--- @include tasks/lib/finalize_task
--- @include tasks/lib/make_ready
--- @include tasks/lib/record
local clean_up_run = {}

local function has_clean_up_steps(task)
  if task.state == STATE.WAITING or not has_flag(task, FLAG.HAS_JOURNAL) then return false end
  return redis.pcall('HEXISTS', KEYS[1] .. 'journal:' .. task.id, 'has_clean_up') == 1
end

-- Returns what the error of a task has to add, if it is ended in order not to run at all.
function clean_up_run.skipped_remark(task)
  return has_clean_up_steps(task) and '; its clean-up steps did not run' or ''
end

-- Returns whether a task that has to stop gets another run. The caller writes the record.
function clean_up_run.grant(task)
  local LIMIT_MS = 300000
  local timer = DUE.TOTAL_TIMEOUT .. task.id
  if has_flag(task, FLAG.CLEANS_UP) then return redis.call('ZSCORE', KEYS[1] .. 'due', timer) end
  if not has_clean_up_steps(task) then return false end
  add_flag(task, FLAG.CLEANS_UP)
  redis.call('SREM', KEYS[1] .. 'cancels', task.id) -- a heartbeat must not stop that run
  redis.call('ZADD', KEYS[1] .. 'due', string.format('%.0f', now + LIMIT_MS), timer)
  return true
end

-- Makes a task ready that is not running, if it has clean-up steps, and returns whether it has.
-- `flag` says why it has to stop, and `reason` goes into the event.
function clean_up_run.begin(task, flag, reason)
  if not clean_up_run.grant(task) then return false end
  add_flag(task, flag)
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
  local remark = is_complete and '' or '; its clean-up steps did not finish in time'
  redis.pcall('HDEL', key, 'has_clean_up')
  if has_flag(task, FLAG.CANCEL_REQUESTED) then
    local reason = redis.pcall('HMGET', key, 'cancel_reason')[1] or 'cancelled while it ran'
    end_task(task, STATE.CANCELLED, reason_json('cancelled', reason .. remark), reason .. remark)
  else
    local failure = reason_json('deadline', 'its total timeout passed' .. remark)
    end_task(task, STATE.FAILED, failure, 'deadline')
  end
end

-- Returns the OUTCOME that counts for the run of a task that has to stop; nil if it has ended now.
function clean_up_run.after_run(task, kind)
  if not has_flag(task, FLAG.CLEANS_UP) then
    local runs_again = kind ~= OUTCOME.SUCCEEDED and clean_up_run.grant(task)
    return runs_again and OUTCOME.RELEASE or kind
  end
  local UNFINISHED = OUTCOME.RETRY_STEP
    .. OUTCOME.RETRY
    .. OUTCOME.SNOOZE
    .. OUTCOME.RATE_LIMITED
    .. OUTCOME.REROUTE
    .. OUTCOME.HOLD
    .. OUTCOME.RELEASE
  if string.find(UNFINISHED, kind, 1, true) then return kind end
  clean_up_run.finish(task, true)
end
