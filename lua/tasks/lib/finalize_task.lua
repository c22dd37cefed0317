--[[
tasks/lib/finalize_task: ends a task, and cleans up what belongs to it.

Records of succeeded and cancelled tasks live for their result TTL (option t, in seconds, by default 600, or a day
with steps; at least 5, so that a finish that is repeated after a lost reply is recognised). Dead letters stay until they are
requeued, purged or replaced by DEAD_MAX younger ones. Both stay longer while they are needed, see tasks/lib/retention.
The unique key is released if it is still this task's.
Clients that wait for the task find its record in their mailbox, and its schedule stores how it ended.
]]
--- @include lib/event
--- @include tasks/lib/make_ready
--- @include tasks/lib/checkpoints
--- @include tasks/lib/ended
--- @include limits/lib/limit_state
--- @include tasks/lib/output_readers
--- @include tasks/lib/put_backs
--- @include tasks/lib/retention
--- @include lib/sizes
local ended_ids = {}
local ended_tasks = {} -- with children or a flow, see flows/lib/propagate_completion

-- Returns the last line of the record for an outcome, and stores a large one in o:<id>; see tasks/lib/outcome.
-- task: already in its new state.
local function store_outcome(task, outcome)
  if not outcome or outcome == '' then return nil end
  local is_large, start, stop = #outcome > INLINE_MAX, nil, nil
  if is_large and task.state ~= STATE.SUCCEEDED then
    start = select(2, string.find(outcome, ',"traceback":"', 1, true))
    stop = start and string.find(outcome, '","reason":"', start + 1, true)
  end
  if is_large and (task.state == STATE.SUCCEEDED or stop) then
    redis.call('SET', KEYS[1] .. 'o:' .. task.id, outcome)
    return '@'
      .. #outcome
      .. (
        stop and string.sub(outcome, 1, start - 1) .. 'null' .. string.sub(outcome, stop + 1) or ''
      )
  end
  if string.find(task.text, '\n@', task.args_start, true) then
    redis.call('UNLINK', KEYS[1] .. 'o:' .. task.id)
  end
  return outcome
end

-- A line of the field runs: "<slot_ms> <id> <state, - until it ended> <ms>".
local function update_schedule_run(task, name, state)
  local key = KEYS[1] .. 'schedule:' .. name
  local runs = redis.pcall('HGET', key, 'runs')
  if type(runs) ~= 'string' then return end
  local updated, times = string.gsub(runs, '( ' .. task.id .. ' )%S+', '%1' .. state)
  if times > 0 then redis.pcall('HSET', key, 'runs', updated) end
end

-- Keeps "<state> <worker>" for the plan that started a task or flow, since records expire; see plan_runs/lib/plan_runs.
-- task: one that is just ending. The time of a successful run is history for forecasts.
local function store_plan_outcome(plan, id, state, task)
  local key = plan and KEYS[1] .. 'plan-runs:' .. plan
  if not key or redis.pcall('HEXISTS', key, id) ~= 1 then return end
  redis.pcall('HSET', key, id, state .. ' ' .. (task and task.worker or '-'))
  if not task or state ~= 's' or task.state ~= STATE.RUNNING then return end
  redis.pcall('HINCRBY', KEYS[1] .. 'task-durations', task.name .. ':n', 1)
  redis.pcall(
    'HINCRBY',
    KEYS[1] .. 'task-durations',
    task.name .. ':ms',
    string.format('%.0f', now - task.since)
  )
end

local function clean_up_options(task)
  local unique = option(task, OPTION.UNIQUE)
  if unique and not option(task, OPTION.UNIQUE_FOR) then
    local key = KEYS[1] .. 'unique:' .. unique
    if redis.pcall('GET', key) == task.id then redis.call('DEL', key) end
  end
  if option(task, OPTION.QUEUE_TIMEOUT) then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.QUEUE_TIMEOUT .. task.id)
  end
  if option(task, OPTION.TOTAL_TIMEOUT) then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.TOTAL_TIMEOUT .. task.id)
  end
  local made_by = option(task, OPTION.SCHEDULE)
  if made_by then update_schedule_run(task, string.match(made_by, '^[^@]*'), task.state) end
  if has_any_flag(task, FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED) then
    redis.call('SREM', KEYS[1] .. 'cancels', task.id)
  end
end

local function add_dead_letter(task, text)
  local DEAD_MAX = 10000
  redis.call('SET', KEYS[1] .. 't:' .. task.id, text)
  redis.call('ZADD', KEYS[1] .. 'dead', now, task.id)
  local excess = redis.call('ZCARD', KEYS[1] .. 'dead') - DEAD_MAX
  if excess <= 0 then return end
  local oldest = redis.call('ZPOPMIN', KEYS[1] .. 'dead', math.min(excess, 100))
  for i = 1, #oldest, 2 do
    get_retention().delete(oldest[i])
  end
end

-- Makes a dead letter of a task whose record cannot be read, and leaves the record as it is. queue, name: known only
-- for a ready task; for the others the audit corrects the queue's counters.
local function add_unreadable_dead_letter(id, queue, name)
  if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 0 then return end
  if redis.call('ZADD', KEYS[1] .. 'dead', 'NX', now, id) == 0 then return end
  if queue then
    change_counter(queue, 'ready', -1)
    change_counter(queue, 'failed', 1)
  end
  add_event(
    id,
    'failed',
    { version = 0, fence = '0', queue = queue or '-', name = name or '-' },
    'unrecognized-data'
  )
end

-- Whether children or a flow have to be told of the task's end.
local function has_dependents(task)
  if has_flag(task, FLAG.END_PROPAGATED) then return false end
  return string.find(task.options, ' ' .. OPTION.FLOW .. '=', 1, true) ~= nil
    or has_flag(task, FLAG.HAS_CHILDREN)
end

local function note_ended(task, outcome)
  ended_tasks[#ended_tasks + 1] = task
  task.ran_ms, task.outcome = task.state == STATE.RUNNING and now - tonumber(task.since), outcome
  add_flag(task, FLAG.END_PROPAGATED)
end

-- state: s, f or c. outcome: JSON for the record's last line. The caller has removed the task from where it
-- was (lease, ready list, due), and has changed nothing else.
local function end_task(task, state, outcome, detail)
  if has_any_flag(task, FLAG.HOLDS_SLOTS .. FLAG.PAID_LIMITS) then get_limits().release(task) end
  forget_put_backs(task)
  local plain = task.options == '' and task.flags == FLAG.NONE
  local dependents = not plain and has_dependents(task)
  if dependents then
    note_ended(task, outcome)
  elseif
    not plain
    and has_flag(task, FLAG.HAS_CHILDREN)
    and not has_flag(task, FLAG.RETRY_PROPAGATES)
  then
    ended_tasks[#ended_tasks + 1] = { id = task.id, ended_again = true }
  end
  if not plain then store_plan_outcome(option(task, OPTION.PLAN), task.id, state, task) end
  task.state, task.version, task.since = state, task.version + 1, now
  if state == 's' and has_checkpoint(task) then delete_checkpoint(task) end
  local text = format_record(task, store_outcome(task, outcome))
  if not plain then clean_up_options(task) end
  local in_flow = not plain and has_flag(task, FLAG.END_PROPAGATED) and option(task, OPTION.FLOW)
  local linked = has_any_flag(task, FLAG.NEEDED_BY_OTHERS .. FLAG.NEEDS_OTHERS .. FLAG.PURGED)
  if state ~= 'f' then ended_ids[#ended_ids + 1] = task.id end
  if state == 'f' then
    add_dead_letter(task, text)
  elseif in_flow or linked then
    redis.call('SET', KEYS[1] .. 't:' .. task.id, text)
  else
    write_expiring_record(task, text, result_ttl_ms(task, text))
  end
  if linked and has_any_flag(task, FLAG.NEEDS_OTHERS .. FLAG.PURGED) then
    if state == 'c' then get_retention().cancel_children(task) end
    get_retention().review(task.id)
  end
  if task.mailbox ~= '-' then
    -- a message has the whole error, which a requeue may replace before it is read; a large result stays in o:<id>
    notify_mailboxes(
      task.mailbox,
      { task.id .. '\n' .. (state == 's' and text or format_record(task, outcome)) }
    )
  end
  if has_flag(task, FLAG.HAS_OUTPUT) then wake_readers(task.id) end
  local what = state == 's' and 'succeeded' or state == 'f' and 'failed' or 'cancelled'
  change_counter(task.queue, what, 1)
  add_event(
    task.id,
    dependents and has_flag(task, FLAG.SKIPPED) and 'skipped' or what,
    task,
    detail
  )
end

--- @include tasks/lib/suspend
local function reason_json(reason, message)
  return cjson.encode({ type = reason, message = message, reason = reason })
end

-- Returns true when a task that would run again has ended instead, because it was cancelled or its total
-- timeout passed while it ran. message: for the record of a cancelled task.
local function end_if_cancelled(task, message)
  if has_flag(task, FLAG.CANCEL_REQUESTED) then
    end_task(task, STATE.CANCELLED, reason_json('cancelled', message), 'cancelled')
  elseif has_flag(task, FLAG.TOTAL_TIMEOUT_PASSED) then
    end_task(task, STATE.FAILED, reason_json('deadline', 'its total timeout passed'), 'deadline')
  else
    return false
  end
  return true
end

-- Removes a task from where it waited: its ready list's counters, a delay, a limit, or other tasks.
local function remove_from_backlog(task)
  if task.state == STATE.SUSPENDED then return get_waits().remove(task) end
  if task.state == STATE.WAITING then
    change_counter(task.queue, 'waiting', -1)
    if option(task, OPTION.FLOW) then return end
    redis.call('ZREM', KEYS[1] .. 'waiting', task.id)
    redis.call('UNLINK', KEYS[1] .. 'pending-parents:' .. task.id)
    return
  end
  change_counter(task.queue, task.state == STATE.READY and 'ready' or 'scheduled', -1)
  change_counter(task.queue, 'bytes', -task_bytes(task))
  redis.call('ZREM', KEYS[1] .. 'due', task.id)
  if task.state == STATE.READY and get_limits().any_set() then get_limits().remove_waiting(task) end
end
--- @include tasks/lib/cancel
--- @include flows/lib/propagate_completion
