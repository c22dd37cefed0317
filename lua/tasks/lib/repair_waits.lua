--[[
tasks/lib/repair_waits: repairs tasks that wait for something that can no longer happen.

A waiting task has not started, and waits for its parents. A suspended task waits for a time, a
signal, an approval or other tasks; see tasks/lib/suspend.

If a suspended task has lost a timer or index entry that would resume it, that entry is restored, or
the task is resumed now. A waiting task that nothing will ever start is an *orphan*, and becomes a
dead letter.

tasks/lib/repair_task calls repair_waiting and repair_suspended with a record.
tasks/repair_inconsistency calls repair_orphan and the functions below it for the tasks and keys
that an audit suspects. These functions verify each suspicion, since the audit's reads are not
atomic. Every change goes through report_problem, because an audit may be a dry run.
]]
--- @import now, now_us from lib/clock
--- @import is_on_other_shard from shards/lib/outbox
--- @import end_task, reason_json, remove_from_backlog from tasks/lib/finalize_task
--- @import has_ended, has_flag, load_record, option from tasks/lib/record
--- @import report_problem, zset_has from tasks/lib/repair
--- @import tasks/lib/retention as retention
--- @import tasks/lib/suspend as waits
--- @import open_conditions from tasks/lib/wait_conditions

local function fail_task(task, reason, message)
  end_task(task, STATE.FAILED, reason_json(reason, message), reason)
end

local function resume_task(task, what)
  report_problem(task.id, task, what, 'resumed', function()
    waits.resume(task, nil, nil)
  end)
end

local function has_edge(id, edge)
  return redis.call('LPOS', KEYS[1] .. 'children:' .. id, edge) ~= false
end

-- Returns whether the task or flow `id` has yet to notify the tasks that wait for it. A task does
-- so when it ends, and a flow when it starts. If a failed task has a fallback task, the fallback
-- notifies them instead.
local function will_propagate(id)
  if redis.call('HEXISTS', KEYS[1] .. 'edge-progress', id) == 1 then return true end
  local task = load_record(id)
  if not task then
    local state = redis.pcall('HGET', KEYS[1] .. 'flow:' .. id, 'state')
    return state == 'building' or state == 'staged'
  end
  if not has_ended(task) or has_flag(task, FLAG.RETRY_PROPAGATES) then return true end
  local other = task.state == STATE.FAILED and option(task, OPTION.FALLBACK)
  other = other and load_record(other)
  return other and not has_ended(other) or false
end

-- Makes sure that each unfinished task in `wait.ids` is set up to notify `task` on ending. Returns
-- two counts of awaited tasks: those that are unfinished, and those that have ended but may not
-- have notified `task` yet. Gives up and returns nil after finding more than 100 unfinished tasks.
local function repair_wait_edges(task, wait)
  local edge = task.id .. EDGE_ON.ALWAYS .. EDGE_POLICY.RESUME
  local open, propagating = 0, 0
  for at = #wait.ids, 1, -1 do -- Start at the end, where tasks are most likely to be unfinished.
    -- Give up to keep the script short. A later audit can check the rest, once fewer tasks are
    -- unfinished.
    if open > 100 then return end
    local id = wait.ids[at]
    local other = load_record(wait.ids[at])
    if other and not has_ended(other) then
      open = open + 1
      if not has_edge(id, edge) or not has_flag(other, FLAG.HAS_CHILDREN) then
        local what = 'the end of task ' .. id .. ' would not have woken it'
        report_problem(task.id, task, what, 'registered', function()
          waits.add_child(other, edge)
        end)
      end
    elseif redis.call('HEXISTS', KEYS[1] .. 'remote-waits:' .. task.id, id) == 1 then
      open = open + 1
    elseif
      other and has_flag(other, FLAG.RETRY_PROPAGATES)
      or redis.call('HEXISTS', KEYS[1] .. 'edge-progress', id) == 1
      or wait.conditions and will_propagate(id)
    then
      propagating = propagating + 1
    end
  end
  return open, propagating
end

-- Repairs a suspended task that waits for other tasks. Each awaited task must be set up to notify
-- it, and the stored number of unfinished tasks must be correct.
local function repair_wait_for_tasks(task, wait)
  -- These fields exist while a wait for many tasks is being set up or removed over several calls.
  local is_adding, is_removing =
    unpack(redis.call('HMGET', KEYS[1] .. 'checkpoint:' .. task.id, 'watched', 'unwatch'))
  if is_removing then return end
  if is_adding then
    if zset_has('due', DUE.WAIT_EDGES .. task.id) then return end
    return resume_task(task, 'only some of the tasks that it waited for would have woken it')
  end
  local open, propagating = repair_wait_edges(task, wait)
  if not open then return end
  local may_stay_open = wait.conditions and #wait.ids - 1 or 0
  if open + propagating <= may_stay_open then
    return resume_task(task, 'the tasks that it waited for had ended')
  end
  if wait.conditions then
    -- Expect a count of 1, because a wait with several conditions ends as soon as any one task
    -- ends.
    open, propagating = 1, 0
  end
  local stored = tonumber(redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'open') or '')
    or 0
  -- Accept a range of counts. The `propagating` tasks have ended but are still notifying their
  -- dependents, so each of them may or may not have been subtracted yet.
  if stored >= open and stored <= open + propagating then return end
  local what = 'it waited for ' .. stored .. ' tasks instead of ' .. open
  report_problem(task.id, task, what, 'recounted', function()
    redis.call('HSET', KEYS[1] .. 'checkpoint:' .. task.id, 'open', open)
  end)
end

-- Restores whatever should resume a suspended task: its timer, its index entries, and its links
-- from the tasks that it waits for.
local function repair_suspended(task)
  local wait = waits.get(task)
  if not wait then return resume_task(task, 'it was suspended without a wait record') end
  if not option(task, OPTION.FLOW) and not zset_has('waiting', task.id) then
    report_problem(task.id, task, 'a task that waits was not listed', 'listed', function()
      redis.call('ZADD', KEYS[1] .. 'waiting', task.since, task.id)
    end)
  end
  local limit_ms = wait.is_node and option(task, OPTION.RUN_TIMEOUT)
  local ends_at = limit_ms and string.format('%.0f', task.since + limit_ms)
    or not wait.is_node and redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'until')
  if ends_at and not zset_has('due', DUE.WAIT_TIMEOUT .. task.id) then
    report_problem(task.id, task, 'its wait timeout had no timer', 'set', function()
      redis.call('ZADD', KEYS[1] .. 'due', ends_at, DUE.WAIT_TIMEOUT .. task.id)
    end)
  elseif wait.kind == 'time' and not ends_at then
    resume_task(task, 'it slept without a wake-up time')
  end
  for _, signal in ipairs(open_conditions(task, wait, 'signal')) do
    local waiters = 'signal-waiters:' .. signal.name
    if not zset_has(waiters, task.id) then
      local what = 'the signal that it waited for would not have woken it'
      report_problem(task.id, task, what, 'registered', function()
        redis.call('ZADD', KEYS[1] .. waiters, string.format('%.0f', now_us), task.id)
      end)
    end
  end
  if wait.ids then repair_wait_for_tasks(task, wait) end
end

local function fail_orphan(task, what)
  report_problem(task.id, task, what, 'it is a dead letter, "orphan"', function()
    remove_from_backlog(task)
    redis.call('ZREM', KEYS[1] .. 'due', task.id)
    fail_task(task, 'orphan', what)
  end)
end

-- Fails a waiting task that has lost its flow, its index entry or its count of parents.
-- repair_orphan checks the parents themselves.
local function repair_waiting(task)
  local flow = option(task, OPTION.FLOW)
  if flow and redis.call('EXISTS', KEYS[1] .. 'flow:' .. flow) == 0 then
    fail_orphan(task, 'the flow that it belonged to was gone')
  elseif not flow and not zset_has('waiting', task.id) then
    fail_orphan(task, 'it waited for a missing task')
  elseif
    has_flag(task, FLAG.HAS_PENDING_PARENTS)
    and redis.call('EXISTS', KEYS[1] .. 'pending-parents:' .. task.id) == 0
  then
    fail_orphan(task, 'its dependency counters were missing')
  end
end

-- Returns whether tasks are being added to a running flow (see flows/stage_page), or may have been
-- during the audit. Such tasks are stored before they are linked to their parents, so the audit
-- could mistake them for tasks that can never start.
local function has_staged_tasks(flow)
  local AUDIT_MS = 3600000
  local STAGED_MAX = 100
  local merged_ms = tonumber(redis.pcall('HGET', KEYS[1] .. 'flow:' .. flow, 'merged') or 0) or 0
  if now - merged_ms < AUDIT_MS then return true end
  local all_staged = redis.pcall('SRANDMEMBER', KEYS[1] .. 'flows:staged', STAGED_MAX)
  for _, staged in ipairs(all_staged) do
    if redis.pcall('HGET', KEYS[1] .. 'flow:' .. staged, 'into') == flow then return true end
  end
  return #all_staged == STAGED_MAX
end

-- Returns whether a flow is being retried, which can take several calls. In the retry's first pass,
-- the flow's state is "retrying". The second pass reports the outcomes of ended tasks to their
-- children, and sets the flow's field `firing` instead.
local function is_being_retried(flow)
  local state, firing = unpack(redis.pcall('HMGET', KEYS[1] .. 'flow:' .. flow, 'state', 'firing'))
  return state == 'retrying' or firing
end

-- Fails a waiting task that can never start, because none of its parents will notify it any more.
-- `subject` is "<id> <number of incoming edges> <parent>,...", from the audit's scan of all
-- dependencies.
local function repair_orphan(subject)
  local id, edges, parents = string.match(subject, '^(%w+) (%d+) ?(.*)$')
  local task = id and load_record(id)
  if not task or task.state ~= STATE.WAITING then return end
  if redis.call('EXISTS', KEYS[1] .. 'remote-waits:' .. id) == 1 then return end
  local callback = option(task, OPTION.CALLBACK)
  -- Skip a flow's callbacks. They have no parents, and start when the flow ends.
  if callback and callback ~= CALLBACK.SPAWNED then return end
  local flow = option(task, OPTION.FLOW)
  if flow and (is_being_retried(flow) or has_staged_tasks(flow)) then return end
  -- Skip the task if the audit found a different number of dependencies than is stored for the
  -- task. The audit's list of parents is then unreliable.
  if (redis.call('HGET', KEYS[1] .. 'pending-parents:' .. id, 'of') or '0') ~= edges then return end
  for parent in string.gmatch(parents, '[^,]+') do
    if will_propagate(parent) then return end
  end
  fail_orphan(task, 'it was waiting, but had no unfinished parent')
end

-- Removes an id from ZSET waiting if its task is neither waiting nor suspended.
local function repair_waiting_entry(id)
  local task = load_record(id)
  local is_waiting = task and (task.state == STATE.WAITING or task.state == STATE.SUSPENDED)
  if is_waiting or not zset_has('waiting', id) then return end
  report_problem(id, task, 'wrongly listed as waiting', 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'waiting', id)
  end)
end

-- Restores the timer DUE.NEXT_EDGES for a task or flow that has notified only some of its
-- dependents. The timer notifies the rest.
local function repair_edge_progress(id)
  local has_edges_left = redis.call('HEXISTS', KEYS[1] .. 'edge-progress', id) == 1
  if not has_edges_left or zset_has('due', DUE.NEXT_EDGES .. id) then return end
  local what = 'only some of its dependents were notified of its end'
  report_problem(id, load_record(id), what, 'resumed', function()
    redis.call('ZADD', KEYS[1] .. 'due', now, DUE.NEXT_EDGES .. id)
  end)
end

-- Returns a function that deletes the key `<kind><id>` if its task or flow no longer exists.
local function repair_leftover(kind, what)
  return function(id)
    local owned = redis.call('EXISTS', KEYS[1] .. 't:' .. id, KEYS[1] .. 'flow:' .. id) > 0
    if kind == 'spawned:' and is_on_other_shard(id) then return end
    if owned or redis.call('EXISTS', KEYS[1] .. kind .. id) == 0 then return end
    report_problem(id, nil, what, 'deleted', function()
      redis.call('UNLINK', KEYS[1] .. kind .. id)
    end)
  end
end

-- Releases the records that were kept for a task that is gone; see tasks/lib/retention.
local function repair_needs(id)
  if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 or zset_has('due', DUE.RETENTION .. id) then
    return
  end
  if redis.call('EXISTS', KEYS[1] .. 'needs:' .. id) == 0 or is_on_other_shard(id) then return end
  report_problem(id, nil, 'tasks were kept for a missing task', 'released', function()
    retention.review(id)
  end)
end

-- Removes a task from ZSET signal-waiters:<signal> if the task is not really waiting for that
-- signal. `subject` is "<id> <signal>".
local function repair_signal_waiter(subject)
  local id, name = string.match(subject, '^([^ ]+) (.*)$')
  local task = load_record(id)
  local wait = task and waits.get(task)
  -- Keep the entry if the task is not suspended and its wait has several conditions. Such a wait
  -- may stay registered while the task runs, until the task's next wait; see
  -- tasks/lib/wait_conditions.
  if wait and wait.conditions and task.state ~= STATE.SUSPENDED then return end
  if wait and open_conditions(task, wait, 'signal', name)[1] then return end
  if not zset_has('signal-waiters:' .. name, id) then return end
  local what = 'it listened for a signal that it did not wait for'
  report_problem(id, task, what, 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'signal-waiters:' .. name, id)
  end)
end

return {
  fail_task = fail_task,
  repair_suspended = repair_suspended,
  repair_waiting = repair_waiting,
  repair_orphan = repair_orphan,
  repair_waiting_entry = repair_waiting_entry,
  repair_edge_progress = repair_edge_progress,
  repair_leftover = repair_leftover,
  repair_needs = repair_needs,
  repair_signal_waiter = repair_signal_waiter,
}
