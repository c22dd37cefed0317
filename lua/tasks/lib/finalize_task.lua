--[[
tasks/lib/finalize_task: ends a task, and cleans up what belongs to it.

end_task is the entry point. It frees the task's permits, unique key and timers, and its position
under an ordered limit. It then stores the record and the history entry, and notifies waiting
clients. If a schedule or plan started the task, that is updated too. Updates to dependent tasks and
flows are deferred: the script must end with flush_changes(), which applies them through
flows/lib/propagate_completion.

The record of a succeeded or cancelled task lives for its result TTL. A dead letter stays until it
is requeued, purged, or evicted by tasks/lib/dead_letters. Both stay longer while other tasks need
them, see tasks/lib/retention.

Including this file also provides the libraries below, so many scripts include nothing else. The
most used names come from:

  lib/clock               now, now_us
  lib/event               add_event, write_events
  lib/work                work_left, spend_work
  limits/lib/limit_state  get_limits
  tasks/lib/cancel        cancel_task
  tasks/lib/make_ready    make_ready, ready_list_of, task_bytes
  tasks/lib/queue         change_counter, write_counters, get_queue_settings
  tasks/lib/record        load_record, format_record, option, has_flag, has_ended
  tasks/lib/retention     get_retention
  tasks/lib/suspend       get_waits

coordq/coordination/plans/tasks/calls.py parses the string that `store_plan_outcome` writes.
]]
--- @include lib/event
--- @include tasks/lib/make_ready
--- @include tasks/lib/checkpoints
--- @include tasks/lib/dead_letters
--- @include tasks/lib/reply_lists
--- @include limits/lib/limit_state
--- @include tasks/lib/output_readers
--- @include tasks/lib/put_backs
--- @include tasks/lib/retention
--- @include lib/clock
--- @include tasks/lib/queue
--- @include tasks/lib/record
--- @include tasks/lib/suspend
--- @include history/lib/writer
-- Ended tasks whose children or flow have yet to be updated; see flows/lib/propagate_completion.
local ended_tasks = {}

local function take_ended_tasks()
  local tasks = ended_tasks
  ended_tasks = {}
  return tasks
end

-- history/lib/runs is loaded on first use, since most calls end no task.
local task_runs_module
local function get_task_runs()
  if task_runs_module then return task_runs_module end
  --- @include history/lib/runs
  task_runs_module = task_runs
  return task_runs_module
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
    local summary
    if task.state == STATE.SUCCEEDED then
      summary = ''
    else
      -- Find the traceback without parsing the JSON. The traceback ends where the "reason" field
      -- begins, because coordq/work/tasks/stored_error.py writes the fields in that order.
      local _, opening_quote = string.find(outcome, ',"traceback":"', 1, true)
      local closing_quote = opening_quote
        and string.find(outcome, '","reason":"', opening_quote + 1, true)
      if closing_quote then
        summary = string.sub(outcome, 1, opening_quote - 1)
          .. 'null'
          .. string.sub(outcome, closing_quote + 1)
      end
    end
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

-- Stores a task's final state and worker in the plan that started it, because the task's own record
-- will expire; see plan_tasks/lib/item_tasks. If a running task has succeeded, its duration is also
-- stored, for the plan's forecasts.
local function store_plan_outcome(plan, id, state, task)
  local key = plan and KEYS[1] .. 'plan-item-tasks:' .. plan
  if not key or redis.pcall('HEXISTS', key, id) ~= 1 then return end
  redis.pcall('HSET', key, id, state .. ' ' .. (task.worker or '-'))
  -- Mark the plan as updated, so that the leading supervisor takes a snapshot of it even if no
  -- client has the plan open.
  if redis.pcall('HEXISTS', KEYS[1] .. 'plan:' .. plan, 'updated') == 1 then
    redis.pcall('HSET', KEYS[1] .. 'plan:' .. plan, 'updated', string.format('%.0f', now))
  end
  --- @include plan_tasks/lib/plan_changed
  note_plan_change(plan)
  --- @include plan_tasks/lib/item_events
  local kinds = { [STATE.SUCCEEDED] = 'done', [STATE.FAILED] = 'failed' }
  -- An unclaimed placeholder is cancelled when its item is reopened, which is no news for a lead.
  local is_unclaimed = task.name == 'plan-item' and task.state ~= STATE.RUNNING
  if kinds[state] or not is_unclaimed then
    item_events.add_for_task(task, kinds[state] or 'cancelled', task.worker or '-')
  end
  if state ~= STATE.SUCCEEDED or task.state ~= STATE.RUNNING then return end
  -- Prevent a rewind of the task (see journal/rewind), because the plan now counts its item as
  -- done.
  if has_flag(task, FLAG.HAS_JOURNAL) then add_flag(task, FLAG.OUTCOME_USED) end
  redis.pcall('HINCRBY', KEYS[1] .. 'task-durations', task.name .. ':n', 1)
  local duration_ms = string.format('%.0f', now - task.since)
  redis.pcall('HINCRBY', KEYS[1] .. 'task-durations', task.name .. ':ms', duration_ms)
end

-- Loads release_unique_key on demand, since most tasks have no unique key.
local function get_release_unique_key()
  --- @include tasks/lib/release_unique_key
  return release_unique_key
end

-- Removes the unique key, timers and cancel request of an ended task, and updates its schedule.
local function clean_up_options(task)
  local unique = option(task, OPTION.UNIQUE)
  if unique then get_release_unique_key()(task, unique) end
  if unique and has_flag(task, FLAG.GOT_OWN_SIGNALS) then
    get_waits().unread_signals().note_end(task, unique)
  end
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
  --- @include lib/script_log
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
      ended_tasks[#ended_tasks + 1] = { id = task.id, ended_again = true }
    end
    return false
  end
  local has_dependents = has_children
    or string.find(task.options, ' ' .. OPTION.FLOW .. '=', 1, true)
  if not has_dependents then return false end
  ended_tasks[#ended_tasks + 1] = task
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
    dead_letters.index().add(task)
    if not task.is_logged then log_dead_letter(task, outcome) end
  elseif is_in_flow or needs_review or has_flag(task, FLAG.NEEDED_BY_OTHERS) then
    -- The record must not expire yet. tasks/lib/retention decides when to delete it.
    redis.call('SET', KEYS[1] .. 't:' .. task.id, text)
  else
    write_expiring_record(task, text, result_ttl_ms(task, text))
  end
  if needs_review then
    if task.state == STATE.CANCELLED then get_retention().cancel_children(task) end
    get_retention().review(task.id)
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
    --- @include tasks/lib/shrink_output
    shrink_output(task.id)
  end
end

local function get_hold()
  --- @include tasks/lib/hold
  return hold
end

-- Clears an ending task's held status (tasks/lib/hold), and removes its open waits for signals and
-- approvals.
local function stop_waiting(task)
  if has_flag(task, FLAG.HELD) then get_hold().leave(task) end
  if not has_checkpoint(task) then return end
  local key = KEYS[1] .. 'checkpoint:' .. task.id
  if has_flag(task, FLAG.CLEANS_UP) then redis.pcall('HDEL', key, 'stopped_wait') end
  if redis.pcall('HEXISTS', key, 'wait') == 1 then get_waits().withdraw_at_end(task) end
end

-- Enqueues the task that calls on_end hooks, if the ended task has requested that.
local function notify_agent(ended, last_line)
  if not string.find(ended.options, END_NOTICE.HEADER, 1, true) then return end
  --- @include tasks/lib/end_notice
  add_end_notice(ended, last_line)
end

-- Ends a task as succeeded, failed or cancelled. `outcome` is the result or error as JSON, and
-- `detail` goes into the event. The caller has removed the task from where it was (its lease, its
-- ready list or ZSET due), and has changed nothing else.
local function end_task(task, state, outcome, detail)
  if has_any_flag(task, FLAG.HOLDS_PERMITS .. FLAG.PAID_LIMITS) then get_limits().release(task) end
  forget_put_backs(task)
  local is_plain = task.options == '' and task.flags == FLAG.NONE
  local is_skipped = false
  if not is_plain then
    if has_flag(task, FLAG.HAS_PLACE) then get_limits().order().leave(task) end
    mark_if_unstarted(task)
    -- These calls come before the change of state, since they measure how long the task ran.
    local is_first_end = note_for_dependents(task, outcome)
    is_skipped = is_first_end and has_flag(task, FLAG.SKIPPED)
    store_plan_outcome(option(task, OPTION.PLAN), task.id, state, task)
    stop_waiting(task)
  end

  local counter = 'succeeded'
  if state == STATE.FAILED then counter = 'failed' end
  if state == STATE.CANCELLED then counter = 'cancelled' end
  get_task_runs().summarize(task, state, counter, outcome)

  task.state = state
  task.version = task.version + 1
  task.since = now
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
  if task.state == STATE.SUSPENDED then return get_waits().remove(task) end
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
  if task.state == STATE.READY and get_limits().any_set() then get_limits().remove_waiting(task) end
  if task.state == STATE.SCHEDULED and has_flag(task, FLAG.WAS_PUT_BACK) then
    get_limits().steps().unpark_task(task)
  end
end

local function get_clean_up_run()
  --- @include tasks/lib/clean_up_run
  return clean_up_run
end

-- Ends a task without a clean-up run, for example when it is shed or a limit's policy cancels it.
local function drop_task(task, state, reason, message, detail)
  if has_flag(task, FLAG.HAS_JOURNAL) then
    message = message .. get_clean_up_run().skipped_remark(task)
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
  if get_clean_up_run().grant(task) then return false end
  if has_flag(task, FLAG.CLEANS_UP) then
    get_clean_up_run().finish(task, false)
  elseif has_flag(task, FLAG.CANCEL_REQUESTED) then
    end_task(task, STATE.CANCELLED, reason_json('cancelled', 'cancelled while it ran'), 'cancelled')
  else
    end_task(task, STATE.FAILED, reason_json('deadline', 'its total timeout passed'), 'deadline')
  end
  return true
end
--- @include tasks/lib/cancel
--- @include flows/lib/propagate_completion

-- Updates the flows and dependent tasks of all tasks that have ended in this call, and runs the
-- pending work of tasks/lib/retention. Both may end further tasks, which are handled too.
local function propagate_completions()
  if #ended_tasks > 0 then get_flows().propagate() end
  while retention_module and retention_module.pending do
    retention_module.run(cancel_task)
    if #ended_tasks > 0 then get_flows().propagate() end
  end
end

-- Updates the dependents of ended tasks, then writes the buffered counters, history and events.
-- Every script that may end tasks must call this last.
local function flush_changes()
  propagate_completions()
  if dead_letters.used_index then
    dead_letters.used_index.trim(get_retention().delete)
    propagate_completions()
  end
  write_counters()
  write_task_history()
  write_events()
end
