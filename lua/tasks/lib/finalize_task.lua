--[[
tasks/lib/finalize_task: ends a task, and cleans up what belongs to it.

end_task is the entry point. It frees the task's permits, unique key and timers, and its position
under an ordered limit. It then stores the record and the history entry, and notifies waiting
clients. The schedule or the owner of the task hears of it too. Updates to dependent tasks and
flows are deferred: the script must end with flush_changes(), which applies them through
flows/lib/propagate_completion.

The record of a succeeded or cancelled task lives for its result TTL. A dead letter stays until it
is requeued or purged; see tasks/lib/dead_letters. Both stay longer while other tasks need them, see
tasks/lib/retention.
]]
--- @import now from lib/clock
--- @import add_event, write_events from lib/event
--- @import notify_bus_of_end, notify_owner from lib/features
--- @import log_error from lib/script_log
--- @import flows/lib/propagate_completion as flows
--- @import history/lib/runs as task_runs
--- @import write_task_history from history/lib/writer
--- @import leave_job from jobs/lib/members
--- @import limits/lib/limit_state as limits
--- @import limits/lib/ordered_waiting as order
--- @import limits/lib/step_limits as steps
--- @import cancel_task from tasks/lib/cancel
--- @import delete_checkpoint, has_checkpoint from tasks/lib/checkpoints
--- @import tasks/lib/clean_up_run as clean_up_run
--- @import tasks/lib/dead_letters as dead_letters
--- @import add_end_notice from tasks/lib/end_notice
--- @import release_data, result_ttl_ms, write_expiring_record from tasks/lib/expiring_record
--- @import tasks/lib/hold as hold
--- @import task_bytes from tasks/lib/make_ready
--- @import wake_readers from tasks/lib/output_readers
--- @import forget_put_backs from tasks/lib/put_backs
--- @import change_counter, write_counters from tasks/lib/queue
--- @import add_flag, enter_state, format_record, has_any_flag, has_flag from tasks/lib/record
--- @import option from tasks/lib/record
--- @import release_unique_key from tasks/lib/release_unique_key
--- @import notify_reply_lists from tasks/lib/reply_lists
--- @import tasks/lib/retention as retention
--- @import shrink_output from tasks/lib/shrink_output
--- @import tasks/lib/suspend as waits
--- @import tasks/lib/unread_signals as unread_signals
--- @import without_traceback from tasks/lib/without_traceback

-- Ended tasks whose children or flow have yet to be updated; see flows/lib/propagate_completion.
local ended_tasks = {}

local function add_ended_task(task)
  ended_tasks[#ended_tasks + 1] = task
end

local function has_ended_tasks()
  return #ended_tasks > 0
end

local function take_ended_tasks()
  local tasks = ended_tasks
  ended_tasks = {}
  return tasks
end

-- Prepares a result or error for storage, and returns the string to use as the last line of the
-- task's record. That is normally the value itself. A large value is written to the key o:<id>
-- instead, and a reference is returned; see tasks/lib/outcome. `task.state` must already be the new
-- state.
local function store_outcome(task, outcome)
  if not outcome or outcome == '' then return nil end
  if #outcome > LENGTH.INLINE_MAX then
    -- A large value moves to its own key. For an error, the record keeps a copy without the
    -- traceback. For a result, the record keeps only the size.
    local summary = task.state == STATE.SUCCEEDED and '' or without_traceback(outcome)
    if summary then
      redis.call('SET', KEYS[1] .. 'o:' .. task.id, outcome)
      return '@' .. #outcome .. summary
    end
  end
  local had_large_outcome = string.find(task.text, '\n@', task.args_start, true)
  if had_large_outcome then redis.call('UNLINK', KEYS[1] .. 'o:' .. task.id) end
  return outcome
end

-- Records a task's final state in its schedule. Each line of the field `runs` is "<occurrence_ms>
-- <id> <state> <ms>", with "-" as the state until the task ends.
local function update_schedule_run(task, name, state)
  local key = KEYS[1] .. 'schedule:' .. name
  local runs = redis.pcall('HGET', key, 'runs')
  if type(runs) ~= 'string' then return end
  local updated, times = string.gsub(runs, '( ' .. task.id .. ' )%S+', '%1' .. state)
  if times > 0 then redis.pcall('HSET', key, 'runs', updated) end
end

-- Removes the unique key, timers and cancel request of an ended task, and updates its job, its
-- message and its schedule.
local function clean_up_options(task)
  if option(task, OPTION.JOB) then leave_job(task) end
  local delivery = option(task, OPTION.DELIVERY)
  if delivery then notify_bus_of_end(task.id, delivery) end
  local unique = option(task, OPTION.UNIQUE)
  if unique then release_unique_key(task, unique) end
  if unique and has_flag(task, FLAG.GOT_OWN_SIGNALS) then unread_signals.note_end(task, unique) end
  if option(task, OPTION.QUEUE_TIMEOUT) then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.QUEUE_TIMEOUT .. task.id)
  end
  if option(task, OPTION.TOTAL_TIMEOUT) or has_flag(task, FLAG.CLEANS_UP) then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.TOTAL_TIMEOUT .. task.id)
  end
  local made_by = option(task, OPTION.SCHEDULE)
  if made_by then update_schedule_run(task, string.match(made_by, '^[^@]*'), task.state) end
  if has_any_flag(task, FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED) then
    redis.call('SREM', KEYS[1] .. 'cancels', task.id)
  end
end

-- Logs a failure that no worker has logged, such as a queue timeout.
local function log_dead_letter(task, error_json)
  local is_json, failure = pcall(cjson.decode, error_json or '')
  if not is_json or type(failure) ~= 'table' then failure = {} end
  local reason = string.sub(tostring(failure.reason), 1, 100)
  local message = string.sub(tostring(failure.message), 1, 300)
  log_error({
    message = string.format('task %s (%s) failed, no retry: %s', task.id, task.name, message),
    task_id = task.id,
    task_name = task.name,
    queue = task.queue,
    reason = reason,
  })
end

-- Dead-letters a task whose record cannot be parsed, without changing the record. `queue` and
-- `name` are known only if the task came from a ready list. Without `queue`, the queue's counters
-- stay wrong until an audit corrects them.
local function add_unreadable_dead_letter(id, queue, name)
  if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 0 then return end
  if redis.call('ZADD', KEYS[1] .. 'dead', 'NX', now, id) == 0 then return end
  log_dead_letter(
    { id = id, name = name or '?', queue = queue },
    '{"reason":"unrecognized-data","message":"its record cannot be read"}'
  )
  if queue then
    change_counter(queue, 'ready', -1)
    change_counter(queue, 'failed', 1)
  end
  local subject = { version = 0, fence = '0', queue = queue or '-', name = name or '-' }
  add_event(id, 'failed', subject, 'unrecognized-data')
end

-- Adds a task to `ended_tasks`, so that its flow and the tasks that wait for it are updated later
-- in this call. Returns true if it has such dependents and is ending for the first time.
local function note_for_dependents(task, outcome)
  local has_children = has_flag(task, FLAG.HAS_CHILDREN)
  if has_flag(task, FLAG.END_PROPAGATED) then
    -- The task has ended before, and was requeued. Add it to `ended_tasks` again, to resume any
    -- tasks that have started waiting for it since.
    if has_children and not has_flag(task, FLAG.RETRY_PROPAGATES) then
      add_ended_task({ id = task.id, ended_again = true })
    end
    return false
  end
  local has_dependents = has_children
    or string.find(task.options, ' ' .. OPTION.FLOW .. '=', 1, true)
  if not has_dependents then return false end
  add_ended_task(task)
  task.ran_ms = task.state == STATE.RUNNING and now - tonumber(task.since)
  task.outcome = outcome
  add_flag(task, FLAG.END_PROPAGATED)
  return true
end

-- Sets FLAG.ENDED_WAITING on a flow node that ends before its dependencies have finished. The flag
-- keeps the node from running without those dependencies if it is requeued. The same applies to the
-- node's fallback task.
local function mark_if_unstarted(task)
  if task.state == STATE.WAITING and option(task, OPTION.FLOW) then
    add_flag(task, FLAG.ENDED_WAITING)
  end
end

-- Writes the record of an ended task, and decides how long it lives.
local function write_ended_record(task, text, outcome)
  local is_in_flow = has_flag(task, FLAG.END_PROPAGATED) and option(task, OPTION.FLOW)
  local needs_review = has_any_flag(task, FLAG.NEEDS_OTHERS .. FLAG.PURGED)
  if task.state == STATE.FAILED then
    redis.call('SET', KEYS[1] .. 't:' .. task.id, text)
    dead_letters.add(task)
    if not task.is_logged then log_dead_letter(task, outcome) end
  elseif is_in_flow or needs_review or has_flag(task, FLAG.NEEDED_BY_OTHERS) then
    -- The record must not expire yet. tasks/lib/retention decides when to delete it.
    redis.call('SET', KEYS[1] .. 't:' .. task.id, text)
  else
    write_expiring_record(task, text, result_ttl_ms(task, text))
  end
  if needs_review then
    if task.state == STATE.CANCELLED then retention.cancel_children(task) end
    retention.review(task.id)
  end
end

-- Notifies the clients that are waiting for an ended task's result or reading its output.
local function notify_clients(task, text, outcome)
  if task.reply_to ~= '-' then
    -- Send the whole error, and not a reference to the key o:<id>. A requeue could overwrite that
    -- key before the client reads it.
    if task.state ~= STATE.SUCCEEDED then text = format_record(task, outcome) end
    notify_reply_lists(task.reply_to, { task.id .. '\n' .. text })
  end
  if has_flag(task, FLAG.HAS_OUTPUT) then
    wake_readers(task.id)
    shrink_output(KEYS[1] .. 'output:' .. task.id)
  end
end

-- Clears an ending task's held status (tasks/lib/hold), and removes its open waits for signals and
-- approvals.
local function stop_waiting(task)
  if has_flag(task, FLAG.HELD) then hold.leave(task) end
  if not has_checkpoint(task) then return end
  local key = KEYS[1] .. 'checkpoint:' .. task.id
  if has_flag(task, FLAG.CLEANS_UP) then redis.pcall('HDEL', key, 'stopped_wait') end
  if redis.pcall('HEXISTS', key, 'wait') == 1 then waits.withdraw_at_end(task) end
end

-- Enqueues the task that calls on_end hooks, if the ended task has requested that.
local function notify_agent(ended, last_line)
  if not string.find(ended.options, END_NOTICE.HEADER, 1, true) then return end
  add_end_notice(ended, last_line)
end

-- Ends a task as succeeded, failed or cancelled. `outcome` is the result or error as JSON, and
-- `detail` goes into the event. The caller has removed the task from where it was (its lease, its
-- ready list or ZSET due), and has changed nothing else.
local function end_task(task, state, outcome, detail)
  if has_any_flag(task, FLAG.HOLDS_PERMITS .. FLAG.PAID_LIMITS) then limits.release(task) end
  forget_put_backs(task)
  local is_plain = task.options == '' and task.flags == FLAG.NONE
  local is_skipped = false
  if not is_plain then
    if has_flag(task, FLAG.HAS_PLACE) then order.leave(task) end
    mark_if_unstarted(task)
    -- These calls come before the change of state, since they measure how long the task ran.
    local is_first_end = note_for_dependents(task, outcome)
    is_skipped = is_first_end and has_flag(task, FLAG.SKIPPED)
    notify_owner('on_end', task, state)
    stop_waiting(task)
  end

  local counter = 'succeeded'
  if state == STATE.FAILED then counter = 'failed' end
  if state == STATE.CANCELLED then counter = 'cancelled' end
  task_runs.summarize(task, state, counter, outcome)

  enter_state(task, state)
  if state == STATE.SUCCEEDED and has_checkpoint(task) then delete_checkpoint(task) end
  if not is_plain then clean_up_options(task) end
  local last_line = store_outcome(task, outcome)
  if not is_plain then notify_agent(task, last_line) end
  local text = format_record(task, last_line)
  write_ended_record(task, text, outcome)
  if state == STATE.SUCCEEDED then release_data(task) end
  notify_clients(task, text, outcome)

  change_counter(task.queue, counter, 1)
  add_event(task.id, is_skipped and 'skipped' or counter, task, detail)
end

local function reason_json(reason, message)
  return cjson.encode({ type = reason, message = message, reason = reason })
end

-- Removes a task that is not running from the counters and indexes of its current state. A ready
-- list entry is left behind, and claims skip it.
local function remove_from_backlog(task)
  if task.state == STATE.SUSPENDED then return waits.remove(task) end
  if task.state == STATE.WAITING then
    change_counter(task.queue, 'waiting', -1)
    change_counter(task.queue, 'waiting_bytes', -task_bytes(task))
    if option(task, OPTION.FLOW) then return end
    redis.call('ZREM', KEYS[1] .. 'waiting', task.id)
    redis.call('UNLINK', KEYS[1] .. 'pending-parents:' .. task.id)
    return
  end
  change_counter(task.queue, task.state == STATE.READY and 'ready' or 'scheduled', -1)
  change_counter(task.queue, 'bytes', -task_bytes(task))
  redis.call('ZREM', KEYS[1] .. 'due', task.id)
  if task.state == STATE.READY and limits.any_set() then limits.remove_waiting(task) end
  if task.state == STATE.SCHEDULED and has_flag(task, FLAG.WAS_PUT_BACK) then
    steps.unpark_task(task)
  end
end

-- Ends a task without a clean-up run, for example when it is shed or a limit's policy cancels it.
local function drop_task(task, state, reason, message, detail)
  if has_flag(task, FLAG.HAS_JOURNAL) then
    message = message .. clean_up_run.skipped_remark(task)
  end
  task.was_dropped = true
  end_task(task, state, reason_json(reason, message), detail or reason)
end

-- Ends a task that was cancelled or timed out during its run, unless the task still has to run
-- clean-up steps. Returns whether the task has ended. Call this function before making a running
-- task ready or scheduled again.
local function end_if_cancelled(task)
  if not has_any_flag(task, FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED) then
    return false
  end
  if clean_up_run.grant(task) then return false end
  if has_flag(task, FLAG.CLEANS_UP) then
    clean_up_run.finish(task, false)
  elseif has_flag(task, FLAG.CANCEL_REQUESTED) then
    end_task(task, STATE.CANCELLED, reason_json('cancelled', 'cancelled while it ran'), 'cancelled')
  else
    end_task(task, STATE.FAILED, reason_json('deadline', 'its total timeout passed'), 'deadline')
  end
  return true
end

-- Updates the flows and dependent tasks of all tasks that have ended in this call, and runs the
-- pending work of tasks/lib/retention. Both may end further tasks, which are handled too.
local function propagate_completions()
  if has_ended_tasks() then flows.propagate() end
  while is_loaded(retention) and retention.pending do
    retention.run(cancel_task)
    if has_ended_tasks() then flows.propagate() end
  end
end

-- Updates the dependents of ended tasks, then writes the buffered counters, history and events.
-- Every script that may end tasks must call this last.
local function flush_changes()
  propagate_completions()
  if is_loaded(dead_letters) then
    dead_letters.trim(retention.delete)
    propagate_completions()
  end
  write_counters()
  write_task_history()
  write_events()
end

return {
  add_ended_task = add_ended_task,
  has_ended_tasks = has_ended_tasks,
  take_ended_tasks = take_ended_tasks,
  store_outcome = store_outcome,
  add_unreadable_dead_letter = add_unreadable_dead_letter,
  end_task = end_task,
  reason_json = reason_json,
  remove_from_backlog = remove_from_backlog,
  drop_task = drop_task,
  end_if_cancelled = end_if_cancelled,
  propagate_completions = propagate_completions,
  flush_changes = flush_changes,
}
