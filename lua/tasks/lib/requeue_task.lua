--[[
tasks/lib/requeue_task: makes an ended or scheduled task ready to run again.

A script first checks with admit_again that the task may be requeued. It then prepares the task's
journal (see journal/lib/requeue), calls requeue_task, and ends with flush_changes().
]]
--- @import add_event from lib/event
--- @import flows/lib/propagate_completion as flows
--- @import new_retry from flows/lib/retry_flow
--- @import history/lib/runs as task_runs
--- @import rejoin_job from jobs/lib/members
--- @import limits/lib/limit_state as limits
--- @import ordered_key_of from limits/lib/ordered_keys
--- @import limits/lib/ordered_waiting as order
--- @import admit, prepare_candidate from tasks/lib/admission
--- @import tasks/lib/dead_letters as dead_letters
--- @import remove_from_backlog from tasks/lib/finalize_task
--- @import tasks/lib/hold as hold
--- @import apply_declaration, make_ready, task_bytes from tasks/lib/make_ready
--- @import forget_put_backs from tasks/lib/put_backs
--- @import enter_state, has_any_flag, has_ended, has_flag, load_record from tasks/lib/record
--- @import option, remove_flag, save_record from tasks/lib/record
--- @import replace_spec, spec_of, with_option from tasks/lib/replace_spec
--- @import restart_timers from tasks/lib/restart_timers
--- @import on_task_keys from tasks/lib/task_keys
--- @import with_options from tasks/lib/with_options

-- Returns whether a requeue would run a flow node too early, because the node ended while still
-- waiting for its parents. A callback is not too early if the flow has the matching outcome, such
-- as a failure callback in a failed flow.
local function is_ahead_of_its_flow(task)
  if not has_flag(task, FLAG.ENDED_WAITING) then return false end
  local state = redis.pcall('HGET', KEYS[1] .. 'flow:' .. option(task, OPTION.FLOW), 'state')
  -- Compare the callback's code ("s" or "f") with the first letter of the flow's state ("succeeded"
  -- or "failed"). If they match, the callback may run.
  return type(state) ~= 'string' or option(task, OPTION.CALLBACK) ~= string.sub(state, 1, 1)
end

-- Checks that the parents (OPTION.DEPENDS_ON) of a task that never started have succeeded. Returns:
-- - nil if they all have, or if the task has started before
-- - the ID of a parent that is not known to have succeeded
-- - "" if the answer is unknown, because the record may not list all parents
--
-- `succeeded` holds the concatenated IDs of the parents on other shards that have succeeded.
local function find_unfinished_parent(task, succeeded)
  local LISTED_MAX = 100
  local has_started = task.fence ~= '0' or task.crashes > 0 or has_flag(task, FLAG.BEGUN_BY_WORKER)
  if has_started then return nil end
  local listed = 0
  for id in string.gmatch(option(task, OPTION.DEPENDS_ON) or '', '[^,]+') do
    local parent = load_record(id)
    local has_succeeded = parent and flows.last_of(parent).state == STATE.SUCCEEDED
    if not has_succeeded and not string.find(succeeded, id, 1, true) then return id end
    listed = listed + 1
  end
  -- All listed parents have succeeded, but the list is cut off at LISTED_MAX. Return "" (unknown)
  -- if the list is full and the task ended while still waiting for its parents. Such a task has
  -- version 2, because ending was its only change of state.
  return listed == LISTED_MAX and task.version == 2 and '' or nil
end

-- Returns the ENQUEUED status that explains why an ended task may not run again, or nil.
local function find_rerun_refusal(task, succeeded)
  local DATA_DELETED = FLAG.ARGUMENTS_DELETED .. FLAG.JOURNAL_DELETED .. FLAG.OUTPUT_DELETED
  if has_any_flag(task, DATA_DELETED) then return ENQUEUED.ARGUMENTS_DELETED end
  if is_ahead_of_its_flow(task) then return ENQUEUED.UNSTARTED_NODE .. option(task, OPTION.FLOW) end
  if has_flag(task, FLAG.SUPERSEDED) then return ENQUEUED.SUPERSEDED end
  local parent = find_unfinished_parent(task, succeeded)
  return parent and ENQUEUED.UNFINISHED_PARENT .. parent
end

-- Returns nil if a task may be requeued, or else the reason as an ENQUEUED status. For a full
-- queue, the result is "<NO_ROOM><queue> <bytes needed>". Call begin_admission first.
local function admit_again(task, succeeded)
  -- A scheduled task needs no check, because it still counts against its queue's capacity and holds
  -- its unique key.
  if not has_ended(task) then return nil end
  local candidate = {
    stored_spec = spec_of(task),
    queue = task.queue,
    unique = option(task, OPTION.UNIQUE) or '',
    mode = '',
    refusal = find_rerun_refusal(task, succeeded),
    has_ended = true,
    was_cancelled = task.state == STATE.CANCELLED,
  }
  prepare_candidate(candidate)
  local size = task_bytes(task)
  local status = admit(candidate, task.id, size)
  if status == ENQUEUED.NO_ROOM then return string.format('%s%s %d', status, task.queue, size) end
  return status
end

-- Returns a task's record. If the task cannot be requeued, also returns the reason, as one of the
-- results listed in tasks/requeue_tasks. Only tasks whose STATE letter is in `from` may be
-- requeued.
local function load_for_requeue(id, from, succeeded)
  local task = load_record(id)
  if not task then
    return nil, redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 and 'foreign' or 'missing'
  end
  -- Report a purged or expired task as missing, because it cannot run again. Its record still
  -- exists only so that other tasks can read its result or error.
  if has_flag(task, FLAG.RELEASED_NEEDS) then return task, 'missing' end
  if has_flag(task, FLAG.CLEANS_UP) and not has_ended(task) then return task, STATE.RUNNING end
  local is_wanted = string.find(from, task.state, 1, true)
  local is_possible = string.find(STATE.SCHEDULED .. STATES.ENDED, task.state, 1, true)
  if not is_wanted or not is_possible or option(task, OPTION.WAITS_FOR) then
    return task, task.state
  end
  return task, admit_again(task, succeeded)
end

-- If a requeued task has an ordered limit, puts it behind the other tasks of that limiter.
local function join_ordered_key(task)
  apply_declaration(task) -- Options that were declared after the enqueue may add limits.
  if not option(task, OPTION.LIMITS) then return end
  local limiter, refusal = ordered_key_of(task)
  -- Join the limiter unless the task's limits are invalid. admit_again has already checked the
  -- limits, but apply_declaration may have just added more. An invalid limit is reported when the
  -- task is claimed.
  if limiter and not refusal then order.append(task, limiter) end
end

-- Applies option changes to a task. `changes` is a possibly empty string such as "m=3 y=", where
-- each letter is an OPTION. An empty value removes the option.
local function change_options(task, changes)
  local spec = with_options(spec_of(task), changes)
  -- OPTION.PARTLY_DECLARED asks the first worker that claims the task to compute its unique key. If
  -- a worker has had the task and the option is still set, that computation failed. Remove the
  -- option, so that the retry runs without a unique key.
  if has_ended(task) and has_flag(task, FLAG.BEGUN_BY_WORKER) then
    spec = with_option(spec, OPTION.PARTLY_DECLARED, '')
  end
  replace_spec(task, spec)
end

local function requeue_task(task, changes)
  local had_ended = has_ended(task)
  if had_ended then
    dead_letters.unlist(task.id)
    rejoin_job(task)
    on_task_keys(task.id, 'PERSIST')
    -- Clear the reply list, because waiting clients were already notified when the task ended.
    task.reply_to = '-'
  else
    remove_from_backlog(task)
  end
  if has_flag(task, FLAG.HELD) then
    hold.leave(task)
    forget_put_backs(task)
    if has_any_flag(task, FLAG.HOLDS_PERMITS .. FLAG.PAID_LIMITS) then limits.release(task) end
  end
  task_runs.revoke_end(task)
  change_options(task, changes)
  enter_state(task, STATE.READY)
  task.worker = '-'
  local KEPT_FLAGS = FLAG.FAILURE_HANDLED
    .. FLAG.SPAWNED_IN_FLOW
    .. FLAG.NEEDED_BY_OTHERS
    .. FLAG.NEEDS_OTHERS
    .. FLAG.HAS_REMOTE_KEYS
    .. FLAG.HAS_CHECKPOINT
    .. FLAG.HAS_JOURNAL
    .. FLAG.HAS_CHILDREN
    .. FLAG.HAS_PENDING_PARENTS
    .. FLAG.RUNS_AS_FALLBACK
    .. FLAG.END_PROPAGATED
    .. FLAG.RETRY_PROPAGATES
    .. FLAG.REPORTED_SPENDING
    .. FLAG.HAS_BUDGET
    .. FLAG.HAS_OUTPUT
    .. FLAG.GOT_OWN_SIGNALS
    .. FLAG.BEGUN_BY_WORKER
    .. FLAG.HAS_PLACE
    .. FLAG.SUPERSEDED
  -- Clear all flags except those listed above.
  remove_flag(task, '[^' .. KEPT_FLAGS .. ']')
  if not option(task, OPTION.FLOW) then
    local edges_done =
      string.match(redis.call('HGET', KEYS[1] .. 'edge-progress', task.id) or '', '^%d+')
    if edges_done then
      redis.call('LTRIM', KEYS[1] .. 'children:' .. task.id, edges_done, -1)
      redis.call('HDEL', KEYS[1] .. 'edge-progress', task.id)
      redis.call('ZREM', KEYS[1] .. 'due', DUE.NEXT_EDGES .. task.id)
    end
    -- Clear the flag, so that the task notifies its dependents when it ends again. No dependent is
    -- notified twice, because those already notified have been removed from children:<id>.
    remove_flag(task, FLAG.END_PROPAGATED)
  end
  task.attempt = 0
  task.crashes = 0
  task.fence = '0'
  if had_ended then join_ordered_key(task) end
  save_record(task)
  restart_timers(task, 0)
  -- Register the queue again, in case it was removed as unused.
  redis.pcall('SADD', KEYS[1] .. 'queues', task.queue)
  make_ready(task, false, has_flag(task, FLAG.HAS_PLACE) and order.hold_back)
  add_event(task.id, 'requeued', task)
end

-- Tells a flow that one of its nodes was requeued. Returns whether the flow restarts immediately.
local function continue_flow(flow, task)
  local key = KEYS[1] .. 'flow:' .. flow
  local state = redis.pcall('HGET', key, 'state')
  if state ~= 'failed' and state ~= 'running' and state ~= 'retrying' then return false end
  redis.call('HSET', key, 'requeued', task.queue)
  if state == 'failed' then new_retry(flow).begin_partial() end
  return state == 'failed'
end

-- Returns the ID of the flow that must be resumed because `task` was requeued, or a false value. A
-- flow must be resumed only if it has already acted on the task's previous end.
local function flow_to_continue(task)
  if option(task, OPTION.CALLBACK) then return nil end
  return has_flag(task, FLAG.END_PROPAGATED) and option(task, OPTION.FLOW)
end

return {
  admit_again = admit_again,
  load_for_requeue = load_for_requeue,
  requeue_task = requeue_task,
  continue_flow = continue_flow,
  flow_to_continue = flow_to_continue,
}
