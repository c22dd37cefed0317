--[[
flows/lib/propagate_completion: passes a task's outcome on to its children and its flow.

tasks/lib/finalize_task collects the tasks that a call has ended, and its flush_changes() calls
flows.propagate(). That function fires their edges (applies each outcome to the waiting
children), and updates the counters of their flows. It may end further tasks, so the two files
import each other. It works in rounds, and never recursively.

Pages. If a call uses up its work budget (lib/work), the timer DUE.NEXT_EDGES fires the remaining
edges later. HASH edge-progress stores each parent's progress, as "<edges done>
<EDGE_PROGRESS><condition values>". A flow does not end before it is known whether a failure was
handled, so its field `undecided` counts the failed or cancelled parents that have edges left.

Late edges. An edge is late if it was added after its parent's end was propagated. Late edges change
no counter of the flow. If the parent was requeued, they wait for its next end.

Failures. A failure is handled by a fallback, by a child that runs after failures, or by a child
that continues anyway. A child that is cancelled because of a failure passes the failure on to its
own children. A failure that nothing handles is counted in the field `unhandled`, and makes the flow
fail. If a handler of the flow later waits for the failed task, tasks/retain_awaited_tasks marks the
failure as handled. A cancelled task counts as a failure too, unless it passes the cancellation on
to a child. A cancelled task that a handler had spawned never counts, because handlers cancel the
children that they do not need.

Callbacks. A callback is a task that runs when its flow succeeds or fails. It has no edges; the
flow's field `callbacks` holds the concatenated IDs. When only callbacks are left, the field
`outcome` is set, and each callback is started or skipped. Only a retry changes the outcome.

A `parent` has the fields that flows/lib/resolve_edges lists, and these:

  task          the parent's record, or nil if the parent is the flow itself, whose children are its
                root tasks
  edges_done    how many of its edges were fired
  resumed       whether an earlier call started firing the edges
  late          set when late edges are fired: the ID of the task whose LIST children:<id> contains
                them
  is_undecided  whether the parent is included in its flow's `undecided` counter

flows/lib/flow_counters lists all fields of a flow.
]]
--- @import now, now_text from lib/clock
--- @import add_event from lib/event
--- @import spend_work, work_left from lib/work
--- @import ending_of from flows/lib/edge_rules
--- @import flows/lib/resolve_edges as resolver
--- @import new_retry from flows/lib/retry_flow
--- @import cancel_task from tasks/lib/cancel
--- @import end_task, has_ended_tasks, reason_json from tasks/lib/finalize_task
--- @import remove_from_backlog, take_ended_tasks from tasks/lib/finalize_task
--- @import ready_list_of from tasks/lib/make_ready
--- @import add_markers, wake_workers from tasks/lib/ready_lists
--- @import add_flag, format_record, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import outcome_of from tasks/lib/record
--- @import notify_reply_lists from tasks/lib/reply_lists
--- @import tasks/lib/retention as retention
--- @import tasks/lib/suspend as waits

local flows = {}
local flow_counts = {}
local durations = {}
local retries_begun = {}

-- Buffers a change to a flow's counter. Any change of `left`, even by 0, makes write_flow_counts
-- check whether the flow has ended.
function flows.count(flow, field, by)
  if flow == '' then return end
  local fields = flow_counts[flow] or {}
  flow_counts[flow] = fields
  fields[field] = (fields[field] or 0) + by
end

-- Appends the locations of a task's outgoing edges to `sources`, and returns `sources`. Each is
-- either a table of edges from the task's record, or the key of a LIST. A fallback also inherits
-- the edges of the task that it replaces.
local function edge_sources_of(task, sources)
  local inline = option(task, OPTION.EDGES)
  if inline then
    local texts = {}
    for text in string.gmatch(inline, '[^,]+') do
      texts[#texts + 1] = text
    end
    sources[#sources + 1] = texts
  end
  if has_flag(task, FLAG.HAS_CHILDREN) then
    sources[#sources + 1] = KEYS[1] .. 'children:' .. task.id
  end
  local first = has_flag(task, FLAG.RUNS_AS_FALLBACK) and option(task, OPTION.FALLBACK_FOR)
  first = first and load_record(first)
  if first then edge_sources_of(first, sources) end
  return sources
end

-- Returns up to `room` encoded edges from the offset `edges_done`, and whether more edges follow.
local function read_page(sources, edges_done, room)
  local texts = {}
  local at = 0
  for _, source in ipairs(sources) do
    local is_key = type(source) == 'string'
    local size = is_key and redis.call('LLEN', source) or #source
    local skipped = math.max(0, edges_done - at)
    local last = math.min(size, skipped + room - #texts)
    if not is_key then
      for i = skipped + 1, last do
        texts[#texts + 1] = source[i]
      end
    elseif skipped < last then
      for _, text in ipairs(redis.call('LRANGE', source, skipped, last - 1)) do
        texts[#texts + 1] = text
      end
    end
    at = at + size
  end
  return texts, edges_done + #texts < at
end

-- Estimates the extra work of notifying the suspended task `id`, so that this call does not
-- exceed its work budget. There is extra work only if the notification ends the task's wait,
-- because everything that it waited for must then be unregistered.
local function work_to_resume(id)
  local BYTES_PER_UNIT = 64
  local key = KEYS[1] .. 'checkpoint:' .. id
  if redis.pcall('HGET', key, 'open') ~= '1' then return 0 end
  return math.floor(redis.call('HSTRLEN', key, 'wait') / BYTES_PER_UNIT)
end

-- Appends the next page of a parent's edges to `edges`. Returns whether it was the last page.
local function take_edges(parent, edges)
  local sources
  if parent.task and not parent.late then
    sources = edge_sources_of(parent.task, {})
  else
    sources = { KEYS[1] .. 'children:' .. (parent.late or parent.id) }
  end
  if #sources == 0 then return true end
  local texts, more =
    read_page(sources, parent.edges_done, math.ceil(work_left() / WORK.PER_TRANSITION))
  for _, text in ipairs(texts) do
    if work_left() <= 0 then return false end -- Conditions have used up the work budget.
    local edge = resolver.parse_edge(text, parent)
    parent.edges_done = parent.edges_done + 1
    spend_work(WORK.PER_TRANSITION)
    if edge.policy == EDGE_POLICY.RESUME then spend_work(work_to_resume(edge.child)) end
    local is_new_waiter = parent.late
      and string.sub(text, LENGTH.ID + 1) == EDGE_ON.ALWAYS .. EDGE_POLICY.RESUME
    -- Skip the edge of a handler that began to wait after the parent had ended and was requeued.
    -- resume_new_waiters wakes such handlers.
    if not is_new_waiter then edges[#edges + 1] = edge end
    if parent.ended == ENDING.CANCELLED then
      -- Record whether the cancellation is passed on to this child. A cancellation that is passed
      -- on to no child can fail the flow. Two kinds of edges do not pass it on: FAILURE edges,
      -- and ALWAYS edges with the policy IGNORE (used for clean-up tasks and removed edges).
      local after_any_end = edge.on == EDGE_ON.ALWAYS and edge.policy ~= EDGE_POLICY.IGNORE
      if edge.on == EDGE_ON.SUCCESS or after_any_end then parent.is_passed_on = true end
    end
  end
  return not more
end

-- Saves how many of a parent's children have been notified, and sets a timer to notify the rest.
-- Also wakes a worker, whose next claim fires that timer.
local function continue_later(parent)
  local id = parent.late or parent.id
  local status = EDGE_PROGRESS.UNHANDLED
  if parent.late then
    status = EDGE_PROGRESS.LATE
  elseif parent.is_handled then
    status = EDGE_PROGRESS.HANDLED
  elseif parent.is_passed_on then
    status = EDGE_PROGRESS.PASSED_ON
  end
  if not parent.resumed and (parent.failed or parent.ended == ENDING.CANCELLED) then
    parent.is_undecided = true
    flows.count(parent.flow, 'undecided', 1)
  end
  if parent.is_undecided then status = string.upper(status) end
  local progress = parent.edges_done .. ' ' .. status .. (parent.condition_values or '')
  redis.call('HSET', KEYS[1] .. 'edge-progress', id, progress)
  redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.NEXT_EDGES .. id)
  if parent.task then
    retention.review(parent.id)
    return wake_workers(parent.task.queue, ready_list_of(parent.task), 1)
  end
  local edge = redis.call('LINDEX', KEYS[1] .. 'children:' .. parent.id, parent.edges_done)
  local child = edge and load_record(string.sub(edge, 1, LENGTH.ID))
  if child then add_markers(child.queue, '*', 1) end
end

local function is_failure(parent)
  local task = parent.task
  -- A fallback that never took over from a failed task cannot fail the flow.
  if option(task, OPTION.FALLBACK_FOR) and not has_flag(task, FLAG.RUNS_AS_FALLBACK) then
    return false
  end
  if parent.ended ~= ENDING.CANCELLED then return parent.failed end
  return not has_flag(task, FLAG.SPAWNED_IN_FLOW) and not option(task, OPTION.CALLBACK)
end

-- Counts a failure as handled or unhandled, unless it was passed on to a child.
local function count_failure(parent)
  if parent.is_handled or has_flag(parent.task, FLAG.FAILURE_HANDLED) then
    if parent.ended == ENDING.FAILED then flows.count(parent.flow, 'handled', 1) end
    return
  end
  if parent.is_passed_on or parent.flow == '' then return end
  flows.count(parent.flow, 'unhandled', 1)
  local task = load_record(parent.id)
  if not task then return end
  add_flag(task, FLAG.FAILURE_UNHANDLED)
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
end

-- Updates the flow's counters and cleans up, once a parent's outcome has reached all its
-- children.
local function finish_parent(parent)
  if parent.resumed then
    redis.call('HDEL', KEYS[1] .. 'edge-progress', parent.late or parent.id)
  end
  local task = parent.task
  if not task then return end
  if parent.resumed then retention.review(parent.late or task.id) end
  if parent.late then return end
  if parent.is_undecided then
    flows.count(parent.flow, 'undecided', -1)
    flows.count(parent.flow, 'left', 0)
  end
  if is_failure(parent) then count_failure(parent) end
  if parent.flow == '' and has_flag(task, FLAG.HAS_CHILDREN) then
    redis.call('UNLINK', KEYS[1] .. 'children:' .. task.id)
  end
end

local function cancel_fallback(fallback, parent, because)
  local message = 'task ' .. parent.id .. ', whose fallback it is, ' .. because
  remove_from_backlog(fallback)
  end_task(fallback, STATE.CANCELLED, reason_json('cancelled', message), 'cancelled')
end

-- Starts, skips or cancels an ended task's fallback. Returns true if the fallback starts, in
-- which case it takes over the task's edges.
local function start_fallback(parent)
  local id = option(parent.task, OPTION.FALLBACK)
  local fallback = id and load_record(id)
  if not fallback or fallback.state ~= STATE.WAITING then return false end
  if parent.ended == ENDING.CANCELLED then
    cancel_fallback(fallback, parent, 'was cancelled')
  elseif parent.ended ~= ENDING.FAILED then
    resolver.skip_task(fallback, 'task ' .. parent.id .. ' did not need it')
  elseif has_flag(parent.task, FLAG.ENDED_WAITING) then
    -- The task failed while it was still waiting for its parents, so cancel the fallback.
    -- Starting it would bypass those parents, which may include an approval.
    cancel_fallback(fallback, parent, 'failed before it could start')
  else
    add_flag(fallback, FLAG.RUNS_AS_FALLBACK)
    resolver.release(fallback)
    flows.count(parent.flow, 'handled', 1)
    return true
  end
  return false
end

local function count_ended(parent)
  local flow = parent.flow
  if flow == '' then return end
  flows.count(flow, 'left', -1)
  if parent.ended == ENDING.FAILED then
    flows.count(flow, 'failed', 1)
  elseif parent.ended == ENDING.SKIPPED then
    flows.count(flow, 'skipped', 1)
  elseif parent.ended ~= ENDING.SUCCEEDED then
    flows.count(flow, 'cancelled', 1)
  elseif parent.ran_ms then
    local name = parent.task.name
    local duration = durations[name] or { n = 0, ms = 0 }
    duration.n = duration.n + 1
    duration.ms = duration.ms + parent.ran_ms
    durations[name] = duration
  end
end

local function parent_from(task)
  local ended = ending_of(task)
  local outcome
  if ended == ENDING.SUCCEEDED then outcome = task.outcome or outcome_of(task) end
  return {
    id = task.id,
    task = task,
    ended = ended,
    flow = option(task, OPTION.FLOW) or '',
    edges_done = 0,
    failed = (ended == ENDING.FAILED or ended == ENDING.PARENT_FAILED)
      and not option(task, OPTION.CALLBACK),
    outcome = outcome,
    ran_ms = task.ran_ms,
    condition_values = task.condition_values,
  }
end

local function fire_edges(batch)
  local edges, finished = {}, {}
  for _, parent in ipairs(batch) do
    local replaced = parent.task and not parent.resumed and start_fallback(parent)
    if not replaced then
      parent.has_more = not take_edges(parent, edges)
      if not parent.has_more then finished[#finished + 1] = parent end
    end
  end
  resolver.fire_edges(edges)
  resolver.write_released()
  for _, parent in ipairs(finished) do
    finish_parent(parent)
  end
  for _, parent in ipairs(batch) do
    if parent.has_more then continue_later(parent) end
  end
end

-- Emits an event about a whole flow, which has no queue, version or fencing token of its own.
function flows.add_flow_event(flow, kind, name, detail)
  add_event(flow, kind, { version = 1, fence = '0', queue = '-', name = name or '-' }, detail)
end

local function write_end(flow, state)
  local key = KEYS[1] .. 'flow:' .. flow
  local name, reply_to, ttl_s = unpack(redis.call('HMGET', key, 'name', 'reply_to', 'ttl_s'))
  redis.call('HSET', key, 'state', state, 'ended', now_text)
  redis.call('ZREM', KEYS[1] .. 'flows:open', flow)
  redis.call('ZADD', KEYS[1] .. 'flows:ended', now + 1000 * (tonumber(ttl_s) or 0), flow)
  local summary = cjson.encode({ id = flow, name = name or '', state = state })
  notify_reply_lists(reply_to or '', { flow .. '\n' .. summary })
  flows.add_flow_event(flow, 'flow-ended', name, state)
end

-- Returns the waiting callbacks if they are the flow's only unfinished tasks, and otherwise nil.
local function only_callbacks(ids, left)
  ids = ids or ''
  if left > #ids / LENGTH.ID then return nil end
  local waiting = {}
  for at = 1, #ids, LENGTH.ID do
    local task = load_record(string.sub(ids, at, at + LENGTH.ID - 1))
    if task and task.state == STATE.WAITING then waiting[#waiting + 1] = task end
  end
  return #waiting == left and waiting or nil
end

local function start_callbacks(callbacks, state)
  for _, task in ipairs(callbacks) do
    -- The option is 's' or 'f', which is the first letter of the flow state that the callback is
    -- for: 'succeeded' or 'failed'.
    if option(task, OPTION.CALLBACK) == string.sub(state, 1, 1) then
      resolver.release(task)
    else
      resolver.skip_task(task, 'its flow ended as ' .. state)
    end
  end
  resolver.write_released()
end

-- Ends a flow in `state`. If callbacks are waiting, starts them instead, and the flow ends after
-- them. If the flow would fail but one of its tasks has been requeued, retries the flow, so that
-- the task's new outcome counts.
local function conclude(flow, state, callbacks, is_cancelled)
  local key = KEYS[1] .. 'flow:' .. flow
  if state == 'failed' and not is_cancelled and redis.call('HEXISTS', key, 'requeued') == 1 then
    local ran_callbacks = redis.call('HEXISTS', key, 'outcome') == 1
    if ran_callbacks then write_end(flow, state) end
    new_retry(flow).begin_partial()
    retries_begun[#retries_begun + 1] = flow
  elseif #callbacks == 0 then
    write_end(flow, state)
  else
    redis.call('HSET', key, 'outcome', state)
    start_callbacks(callbacks, state)
  end
end

-- Ends a flow if all its tasks have ended, or starts its callbacks if only they remain. `left` is
-- the number of unfinished tasks.
local function end_if_done(flow, left)
  -- stylua: ignore
  local state, cancel, unhandled, callback_ids, outcome, firing, undecided = unpack(redis.call(
    'HMGET', KEYS[1] .. 'flow:' .. flow,
    'state', 'cancel', 'unhandled', 'callbacks', 'outcome', 'firing', 'undecided'
  ))
  -- Only a running flow can end, and not while a retry is still passing the outcomes of ended
  -- tasks to their children. `firing` is set during that phase; see flows/lib/retry_flow.
  if state ~= 'running' or firing then return end
  if (tonumber(undecided) or 0) > 0 and not cancel then return end
  local callbacks = only_callbacks(callback_ids, left)
  if not callbacks then return end
  local end_state = 'succeeded'
  if outcome then
    end_state = outcome
  elseif cancel then
    end_state = 'cancelled'
  elseif (tonumber(unhandled) or 0) > 0 then
    end_state = 'failed'
  end
  conclude(flow, end_state, callbacks, cancel)
end

local function write_flow_counts()
  for flow, fields in pairs(flow_counts) do
    local key = KEYS[1] .. 'flow:' .. flow
    local left = nil
    for field, by in pairs(fields) do
      local value = redis.pcall('HINCRBY', key, field, string.format('%d', by))
      if field == 'left' then left = value end
    end
    if type(left) == 'number' and left < 0 and redis.call('HEXISTS', key, 'state') == 0 then
      -- The flow was deleted, and HINCRBY has just recreated its HASH. Delete it again.
      redis.call('UNLINK', key)
    else
      redis.call('ZADD', KEYS[1] .. 'flows:open', 'XX', now_text, flow)
      if type(left) == 'number' then end_if_done(flow, left) end
    end
  end
  for name, duration in pairs(durations) do
    local key = KEYS[1] .. 'task-durations'
    redis.pcall('HINCRBY', key, name .. ':n', string.format('%d', duration.n))
    redis.pcall('HINCRBY', key, name .. ':ms', string.format('%d', duration.ms))
  end
  flow_counts = {}
  durations = {}
end

-- Resumes the handlers that wait for a requeued task, now that the task has ended again. The
-- task's other children were notified when it first ended, so they are left alone.
--
-- Only the last WAITERS_MAX entries of the children list are read, since new waits are appended.
-- The consistency audit finds any handlers that this misses.
local function resume_new_waiters(id)
  local WAITERS_MAX = 500
  for _, edge in ipairs(redis.call('LRANGE', KEYS[1] .. 'children:' .. id, -WAITERS_MAX, -1)) do
    local child_id = string.sub(edge, 1, LENGTH.ID)
    local is_waiter = string.sub(edge, LENGTH.ID + 1) == EDGE_ON.ALWAYS .. EDGE_POLICY.RESUME
    local task = is_waiter and waits.is_waiting_for(child_id, id) and load_record(child_id)
    if task and task.state == STATE.SUSPENDED then
      spend_work(WORK.PER_TRANSITION)
      waits.resume(task, nil, nil)
    end
  end
end

-- Passes the outcomes of the tasks that this call has ended to their children, and likewise for
-- the optional `parents`. That may end more tasks, so it repeats until none are left.
function flows.propagate(parents)
  local batch = parents or {}
  while true do
    for _, task in ipairs(take_ended_tasks()) do
      local parent = not task.ended_again and parent_from(task)
      if not parent then
        resume_new_waiters(task.id)
        redis.call('ZADD', KEYS[1] .. 'due', 'XX', now_text, DUE.NEXT_EDGES .. task.id)
      elseif has_flag(task, FLAG.RUNS_AS_FALLBACK) and option(task, OPTION.CALLBACK) then
        -- This callback was started before the flow was retried, so it must run again when the
        -- flow next ends.
        new_retry(parent.flow).reset_callback(load_record(task.id), '')
        flows.count(parent.flow, 'left', 0)
      else
        count_ended(parent)
        batch[#batch + 1] = parent
      end
    end
    if #batch > 0 then
      fire_edges(batch)
      batch = {}
      spend_work(WORK.PER_TRANSITION)
    else
      write_flow_counts()
      -- Stop, unless write_flow_counts has ended more tasks by skipping a flow's callbacks.
      if not has_ended_tasks() then break end
    end
  end
  local begun = retries_begun
  retries_begun = {}
  for _, flow in ipairs(begun) do
    flows.continue_retry(flow)
  end
end

-- Ends a flow, or starts its callbacks, if its tasks have ended.
function flows.end_flow(flow)
  flows.count(flow, 'left', 0)
  flows.propagate()
end

-- Continues a flow's retry, if one is in progress, until the work budget is used up.
function flows.continue_retry(flow)
  while redis.pcall('HEXISTS', KEYS[1] .. 'flow:' .. flow, 'at') == 1 do
    if work_left() <= 0 then
      return redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.FLOW_RETRY .. flow)
    end
    -- Use only half of the work budget here. The rest is for notifying the tasks' children.
    local _, looked_at = new_retry(flow).next_page(math.ceil(work_left() / WORK.PER_TRANSITION / 2))
    spend_work(WORK.PER_TRANSITION * (looked_at + 1))
  end
end

-- Returns the task whose outcome counts: the task itself, or the last fallback that took over.
function flows.last_of(task)
  for _ = 1, 100 do
    local id = task.state ~= STATE.SUCCEEDED and option(task, OPTION.FALLBACK)
    local fallback = id and load_record(id)
    if not fallback or not has_flag(fallback, FLAG.RUNS_AS_FALLBACK) then break end
    task = fallback
  end
  return task
end

-- Loads the saved progress of an ended task whose children have not all been notified yet.
-- Returns a `parent` table to pass to flows.propagate, or nil if there is nothing to do now.
-- `task` is nil if `id` is a flow that is still starting its root tasks.
function flows.resume(id, task)
  local progress = redis.call('HGET', KEYS[1] .. 'edge-progress', id)
  if not progress then return nil end
  local edges_done, status, condition_values = string.match(progress, '^(%d+) (.)(.*)$')
  if not edges_done then return nil end
  local late = task and status == EDGE_PROGRESS.LATE and id
  if late then task = flows.last_of(task) end
  local parent = task and parent_from(task) or { id = id, ended = ENDING.SUCCEEDED, flow = id }
  -- Do not notify children while the flow is being retried, because the retry has reset the
  -- flow's counters. When the retry reaches this task, it deletes the saved progress and the
  -- timer.
  local is_retrying = redis.pcall('HGET', KEYS[1] .. 'flow:' .. parent.flow, 'state') == 'retrying'
  if is_retrying or (late and not has_ended(task)) then
    redis.call('ZADD', KEYS[1] .. 'due', now + 1000, DUE.NEXT_EDGES .. id)
    return nil
  end
  parent.edges_done = tonumber(edges_done)
  parent.resumed = true
  parent.late = late
  parent.is_handled = string.lower(status) == EDGE_PROGRESS.HANDLED
  parent.is_passed_on = string.lower(status) == EDGE_PROGRESS.PASSED_ON
  parent.is_undecided = status ~= string.lower(status)
  parent.condition_values = condition_values
  return parent
end

-- Cancels one page of a flow's tasks, and returns whether more may remain. If so, sets the timer
-- DUE.FLOW_CANCEL to continue after `pause_ms`. For `force`, see tasks/cancel_task.
function flows.cancel_page(flow, offset, limit, reason, pause_ms, force)
  local key = KEYS[1] .. 'flow:' .. flow
  local ids = redis.call('LRANGE', key .. ':ids', offset, offset + limit - 1)
  for _, id in ipairs(ids) do
    local task = load_record(id)
    if task and not has_ended(task) then cancel_task(task, reason, force == '1') end
  end
  if #ids < limit then
    redis.call('HDEL', key, 'cancel_at', 'cancel_reason', 'cancel_force')
    redis.call('ZREM', KEYS[1] .. 'due', DUE.FLOW_CANCEL .. flow)
    return false
  end
  local next_at = offset + limit
  redis.call('HSET', key, 'cancel_at', next_at, 'cancel_reason', reason, 'cancel_force', force)
  redis.call('ZADD', KEYS[1] .. 'due', now + pause_ms, DUE.FLOW_CANCEL .. flow)
  return true
end

-- Continues a cancellation whose client stopped halfway. Called when DUE.FLOW_CANCEL is due.
function flows.continue_cancel(flow)
  local key = KEYS[1] .. 'flow:' .. flow
  local cancel, cancel_at, reason, force =
    unpack(redis.pcall('HMGET', key, 'cancel', 'cancel_at', 'cancel_reason', 'cancel_force'))
  local offset = cancel and tonumber(cancel_at)
  local limit = math.ceil(work_left() / WORK.PER_TRANSITION / 2)
  if not offset then return end
  -- Cancelling uses half of the work budget. The rest is for notifying the tasks' children.
  spend_work(WORK.PER_TRANSITION * limit)
  flows.cancel_page(flow, offset, limit, reason or '', 0, force or '')
end

-- Starts a flow's root tasks, which are stored as children of the flow itself.
function flows.start(flow)
  flows.propagate({ { id = flow, ended = ENDING.SUCCEEDED, flow = flow, edges_done = 0 } })
  flows.end_flow(flow)
end

-- Passes the outcome of task `id`, which is on another shard or outside the flow, to one waiting
-- child. `ended` is an ENDING, and `text` is the encoded edge.
function flows.fire_remote(id, ended, text)
  resolver.fire_edges({ resolver.parse_edge(text, { id = id, ended = ended, flow = '' }) })
  resolver.write_released()
  flows.propagate()
end

-- Passes an ended task's outcome to the children that were added after it ended. Their edges
-- start at the offset `edges_done` of its children list.
function flows.fire_late(task, edges_done)
  redis.call('HSET', KEYS[1] .. 'edge-progress', task.id, edges_done .. ' ' .. EDGE_PROGRESS.LATE)
  flows.propagate({ flows.resume(task.id, task) })
end

-- Starts the newly added tasks that have nothing to wait for. `free` lists the IDs of the tasks
-- without parents. `ended` has {task = parent, text = encoded edge} for each edge whose parent
-- has already ended.
function flows.add_tasks(flow, free, ended)
  local EDGES_MAX = 500
  local edges = {}
  local start = { id = flow, ended = ENDING.SUCCEEDED, flow = flow }
  for _, id in ipairs(free) do
    edges[#edges + 1] = resolver.parse_edge(id .. EDGE_ON.ALWAYS .. EDGE_POLICY.FAIL, start)
  end
  for _, edge in ipairs(ended) do
    edges[#edges + 1] = resolver.parse_edge(edge.text, parent_from(edge.task))
  end
  spend_work(WORK.PER_TRANSITION * #edges)
  for first = 1, #edges, EDGES_MAX do
    resolver.fire_edges({ unpack(edges, first, math.min(first + EDGES_MAX - 1, #edges)) })
    resolver.write_released()
  end
end

return flows
