--[[
tasks/lib/clean_up_run: runs a cancelled or timed-out task once more, so that it can clean up.

A *clean-up run* replays the handler so that it receives the cancellation, and can run the steps in
its `finally` blocks, for example. A task gets a clean-up run in these cases:

- It has stored steps or a cached run, and its handler has not yet handled the cancellation.
- Its last run ended before a clean-up step could finish. The field has_clean_up of journal:<id>
  records this.

The field cancel_reason of journal:<id> keeps the reason for a cancellation until the task ends.

A task that is cleaning up has FLAG.CLEANS_UP. It may run several times, for example to retry a
step, until the timer DUE.TOTAL_TIMEOUT fires five minutes later. For the worker's side, see
coordq/work/replay/errors/cancellation.py.

coordq/work/worker/child/backend/context_backend.py also checks whether a clean-up run is needed, so
change both together.
]]
--- @import now from lib/clock
--- @import add_event from lib/event
--- @import save_checkpoint from tasks/lib/checkpoints
--- @import end_task, reason_json, remove_from_backlog from tasks/lib/finalize_task
--- @import make_ready from tasks/lib/make_ready
--- @import add_flag, enter_state, has_flag, option, save_record from tasks/lib/record

local clean_up_run = {}

function clean_up_run.is_needed(task)
  if task.state == STATE.WAITING or not has_flag(task, FLAG.HAS_JOURNAL) then return false end
  -- A django.tasks task needs no clean-up run, because its steps are only bookkeeping. The run
  -- would also call the task's function a second time.
  if string.find(option(task, OPTION.REQUIREMENT) or '', '^django%.task') then return false end
  -- A handler in the run cache is paused midway, so it may still have to run a step in a `finally`
  -- block.
  if has_flag(task, FLAG.CACHED) then return true end
  local stored = redis.pcall('HMGET', KEYS[1] .. 'journal:' .. task.id, 'has_steps', 'has_clean_up')
  return stored[1] or stored[2]
end

-- Returns the suffix for the error message of a task that is ended without its clean-up run.
function clean_up_run.skipped_remark(task)
  return clean_up_run.is_needed(task) and '; it has not cleaned up' or ''
end

-- Returns whether a cancelled or timed-out task may run again to clean up. The first time, this
-- sets FLAG.CLEANS_UP and starts a five-minute deadline. The caller must write the record.
function clean_up_run.grant(task)
  local LIMIT_MS = 300000
  local timer = DUE.TOTAL_TIMEOUT .. task.id
  if has_flag(task, FLAG.CLEANS_UP) then return redis.call('ZSCORE', KEYS[1] .. 'due', timer) end
  if not clean_up_run.is_needed(task) then return false end
  add_flag(task, FLAG.CLEANS_UP)
  redis.call('SREM', KEYS[1] .. 'cancels', task.id) -- Heartbeats must not stop the clean-up run.
  redis.call('ZADD', KEYS[1] .. 'due', string.format('%.0f', now + LIMIT_MS), timer)
  return true
end

-- Makes a cancelled or timed-out task ready, so that it can run its clean-up steps. The task must
-- not be running. Returns false if it gets no clean-up run. `flag` is FLAG.CANCEL_REQUESTED or
-- FLAG.TOTAL_TIMEOUT_PASSED, and `reason` becomes the event's detail.
function clean_up_run.begin(task, flag, reason)
  if not clean_up_run.grant(task) then return false end
  add_flag(task, flag)
  if task.state == STATE.SUSPENDED then
    -- Save which wait is being interrupted, so that the replay knows how far the handler got. The
    -- journal does not show this, because it has no entry for an interrupted wait.
    local wait = redis.pcall('HMGET', KEYS[1] .. 'checkpoint:' .. task.id, 'wait')[1]
    if wait then save_checkpoint(task, 'stopped_wait', wait) end
  end
  if task.state ~= STATE.READY then
    remove_from_backlog(task)
    enter_state(task, STATE.READY)
    make_ready(task, true)
  end
  save_record(task)
  add_event(task.id, 'cancelling', task, reason)
  return true
end

-- Ends a task with FLAG.CLEANS_UP as cancelled or timed out, depending on why it was stopped.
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

-- Decides what follows a run of a cancelled or timed-out task. Returns the OUTCOME to apply instead
-- of `kind`, or nil if this function has ended the task. `report` comes from the worker. It is "1"
-- if clean-up steps remain, "0" if none remain, and anything else if the worker did not say.
function clean_up_run.after_run(task, kind, report)
  local steps_remain = report == '1'
  local no_steps_remain = report == '0'
  if not has_flag(task, FLAG.CLEANS_UP) then
    -- This was an ordinary run, so decide whether a clean-up run must follow. None is needed if the
    -- handler returned or raised, because its `finally` blocks have then run. The exception is a
    -- failed run for which the worker reports that clean-up steps remain.
    local has_unwound = no_steps_remain
      or kind == OUTCOME.SUCCEEDED
      or (kind == OUTCOME.FAILED and not steps_remain)
    local runs_again = not has_unwound and clean_up_run.grant(task)
    return runs_again and OUTCOME.RELEASE or kind
  end
  -- This was a clean-up run. These outcomes let the clean-up continue in another run.
  local UNFINISHED = OUTCOME.RETRY_STEP
    .. OUTCOME.RETRY
    .. OUTCOME.SNOOZE
    .. OUTCOME.PARK
    .. OUTCOME.RATE_LIMITED
    .. OUTCOME.REROUTE
    .. OUTCOME.HOLD
    .. OUTCOME.RELEASE
  if string.find(UNFINISHED, kind, 1, true) then return kind end
  -- Let a successful outcome stand. The handler returned before it saw the cancellation, so it has
  -- finished its work and undone nothing.
  if kind == OUTCOME.SUCCEEDED then return kind end
  -- Use the worker's report of whether clean-up steps remain. Without a report, the clean-up counts
  -- as complete unless the run failed. A failure without a report means that the worker could not
  -- even call the handler.
  local is_complete = no_steps_remain or (not steps_remain and kind ~= OUTCOME.FAILED)
  clean_up_run.finish(task, is_complete)
end

return clean_up_run
