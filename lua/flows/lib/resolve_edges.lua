--[[
flows/lib/resolve_edges: starts, skips or cancels waiting tasks when their parents end.

To fire an edge is to apply an ended parent's outcome to the child that waits for it.

flows/lib/propagate_completion calls parse_edge for each edge of an ended task, then fire_edges for
many at once, and then write_released. flows/lib/edge_rules explains edges and their effects.

A `parent` is a table with these fields:

  id, flow          the task's ID, and its flow's ID or "" if it has no flow
  ended             how the task ended, as an ENDING code
  failed            whether the parent ended with a failure that needs handling
  outcome           its result as JSON, or nil
  condition_values  a cache of recently evaluated conditions, each as "\n<condition>\t<value>"
  is_handled        set here if a child handles its failure
  is_passed_on      set here if the failure is passed on to a child

coordq/work/flows/condition_eval.py encodes the results of conditions that a worker has evaluated.
]]
--- @import now from lib/clock
--- @import add_event from lib/event
--- @import spend_work from lib/work
--- @import condition_value from flows/lib/condition
--- @import decision_of, effect_of, ending_of, load_pending_parents from flows/lib/edge_rules
--- @import flows/lib/propagate_completion as flows
--- @import send_to_shard from shards/lib/outbox
--- @import end_task, reason_json, remove_from_backlog from tasks/lib/finalize_task
--- @import apply_declaration, encode_ms, ready_list_of, task_bytes from tasks/lib/make_ready
--- @import push_ready from tasks/lib/push_ready
--- @import change_counter from tasks/lib/queue
--- @import add_markers from tasks/lib/ready_lists
--- @import add_flag, enter_state, format_record, has_flag, load_record from tasks/lib/record
--- @import option, parse_record from tasks/lib/record
--- @import tasks/lib/suspend as waits

local entry_stamp = encode_ms(now)
-- These tables buffer writes until write_released flushes them.
local records = {}
local pushed = {}
local due = {}
local delayed_queues = {}
local resolver = {}

-- Returns the value of a condition for a parent's result. Values are cached, including any that
-- the worker computed, so that a large result is not read again for later edges.
local function value_for(tree, parent)
  local VALUES_BYTES = 48 * 1024
  local values = parent.condition_values or ''
  local entry = '\n' .. tree .. '\t'
  local _, at = string.find(values, entry, 1, true)
  if at then return string.sub(values, at + 1, at + 1) end
  -- '@' means that the result is large and stored in a separate key; see tasks/lib/outcome.
  if string.sub(parent.outcome or '', 1, 1) == '@' then
    -- Unlike GET, MGET does not fail on a key of the wrong type.
    parent.outcome = redis.call('MGET', KEYS[1] .. 'o:' .. parent.id)[1] or nil
  end
  local value = condition_value(tree, parent.outcome)
  parent.condition_values = string.sub(values .. entry .. value, -VALUES_BYTES)
  return value
end

-- Evaluates an edge's condition on the parent's result. If the result is large, the answer is
-- also stored with the child, for use by a flow retry. The parent's worker normally evaluates
-- conditions on large results, but a retry does not run that parent again.
local function value_for_edge(child, n, parent)
  local KEPT_FROM = 16 * 1024
  local key = KEYS[1] .. 'pending-parents:' .. child
  local field = PENDING_FIELD.VALUE .. n .. ':' .. parent.id
  local tree, kept = unpack(redis.call('HMGET', key, PENDING_FIELD.CONDITION .. n, field))
  if not tree then return CONDITION.TRUE end
  if kept then return kept end
  local outcome = parent.outcome or ''
  local size = tonumber(string.match(outcome, '^@(%d+)') or #outcome)
  local value = value_for(tree, parent)
  local is_decided = value ~= CONDITION.TOO_EXPENSIVE
  if size > KEPT_FROM and is_decided then redis.call('HSET', key, field, value) end
  return value
end

-- Parses an edge, and determines what the parent's outcome means for the child (see
-- flows/lib/edge_rules). The edge's condition is evaluated right away, so that the caller knows
-- how much work budget is left before it takes the next edge.
function resolver.parse_edge(text, parent)
  local child = string.sub(text, 1, LENGTH.ID)
  local on, policy, n, early =
    string.match(text, '^(.?)(.?)([^' .. EDGE_MARK.EARLY .. ']*)(.?)', LENGTH.ID + 1)
  local effect = effect_of(parent.ended, on, policy)
  local has_condition = n ~= '' and n ~= '0'
  local continues_anyway = on == EDGE_ON.SUCCESS and parent.ended ~= ENDING.SUCCEEDED
  local value = CONDITION.TRUE
  if effect == 'met' and has_condition and not continues_anyway then
    value = value_for_edge(child, n, parent)
  end
  if value ~= CONDITION.TRUE then
    effect = 'neutral'
    -- Count this edge's work twice, because skipping a child costs about twice as much as
    -- starting it.
    spend_work(WORK.PER_TRANSITION)
  end
  return {
    child = child,
    on = on,
    policy = policy,
    n = n,
    early = early == EDGE_MARK.EARLY,
    parent = parent,
    effect = effect,
    is_too_expensive = value == CONDITION.TOO_EXPENSIVE,
  }
end

local function due_at(ms, member)
  due[#due + 1] = string.format('%d', ms)
  due[#due + 1] = member
end

local function fail_unreadable(task)
  local outcome = reason_json('unrecognized-data', 'what it waits for cannot be read')
  end_task(task, STATE.FAILED, outcome, 'unrecognized-data')
end

-- Releases a task whose dependencies are met. The task becomes ready or scheduled, or starts to
-- wait for its approval or signal.
function resolver.release(task)
  remove_from_backlog(task)
  apply_declaration(task)
  local waits_for = option(task, OPTION.WAITS_FOR)
  local delay_ms = tonumber(option(task, OPTION.DELAY_AFTER_PARENTS) or 0)
  if waits_for and waits_for ~= WAITS_FOR.TIME then
    if not waits.get(task) then return fail_unreadable(task) end
    local outcome = waits.begin_node(task)
    if outcome then end_task(task, STATE.SUCCEEDED, outcome, '') end
    return
  end
  -- A timer node without a delay stands for an empty group of tasks. End it now, because its
  -- queue may have no worker to do so later.
  if waits_for and delay_ms == 0 then return end_task(task, STATE.SUCCEEDED, 'null', '') end
  local delayed = delay_ms > 0
  enter_state(task, delayed and STATE.SCHEDULED or STATE.READY)
  records[#records + 1] = KEYS[1] .. 't:' .. task.id
  records[#records + 1] = format_record(task)
  local expires_ms = option(task, OPTION.QUEUE_TIMEOUT)
  if expires_ms then due_at(now + delay_ms + expires_ms, DUE.QUEUE_TIMEOUT .. task.id) end
  if delayed then
    due_at(now + delay_ms, task.id)
    delayed_queues[task.id] = task.queue
  else
    local list = task.queue .. ' ' .. ready_list_of(task)
    local entries = pushed[list] or {}
    entries[#entries + 1] = task.id .. entry_stamp
    pushed[list] = entries
  end
  change_counter(task.queue, delayed and 'scheduled' or 'ready', 1)
  change_counter(task.queue, 'bytes', task_bytes(task))
  change_counter(task.queue, 'enqueued', 1)
  add_event(task.id, 'unblocked', task)
end

local function write_due()
  if #due == 0 then return end
  redis.call('ZADD', KEYS[1] .. 'due', unpack(due))
  -- If a new task is now the earliest due entry, wake any idle worker so that it resets its
  -- timer.
  local head = redis.call('ZRANGE', KEYS[1] .. 'due', 0, 0)[1]
  if delayed_queues[head] then add_markers(delayed_queues[head], '*', 1) end
end

function resolver.write_released()
  if #records > 0 then redis.call('MSET', unpack(records)) end
  write_due()
  for where, entries in pairs(pushed) do
    local queue, list = string.match(where, '^([^ ]+) (.*)$')
    push_ready(queue, list, entries)
  end
  records = {}
  pushed = {}
  due = {}
  delayed_queues = {}
end

local function cancel_for_parent(task, parent)
  add_flag(task, FLAG.PARENT_FAILED)
  remove_from_backlog(task)
  local outcome = cjson.encode({
    type = 'parent-failed',
    reason = 'parent-failed',
    parent = parent,
    message = 'task ' .. parent .. ', which it waited for, failed or was cancelled',
  })
  end_task(task, STATE.CANCELLED, outcome, 'parent-failed')
end

function resolver.skip_task(task, message)
  add_flag(task, FLAG.SKIPPED)
  remove_from_backlog(task)
  end_task(task, STATE.CANCELLED, reason_json('skipped', message), 'skipped')
end

-- Starts, cancels or skips a waiting task, according to the result of decision_of. `parent` is
-- the task ID to report as the cause of a cancellation.
local function apply_decision(decision, task, parent, ignored)
  if task.state ~= STATE.WAITING then return end
  if decision == 'go' then
    resolver.release(task)
  elseif decision == 'unmet' then
    cancel_for_parent(task, parent)
  elseif decision == 'skipped' then
    -- If any parent's failure was ignored because this child might still run, count an unhandled
    -- failure now that the child is skipped.
    if ignored > 0 then flows.count(option(task, OPTION.FLOW) or '', 'unhandled', 1) end
    resolver.skip_task(task, 'the outcomes of its parents did not meet its conditions')
  end
end

-- Records on a failed parent how one child reacts to the failure:
-- - `is_handled` is set if the child runs because of the failure, or continues despite it.
-- - `is_passed_on` is set if the failure cancels the child, or the child's other parents may be
--   enough. The child's own outcome then decides whether the flow fails.
-- A clean-up task, or a child that was cancelled explicitly, sets neither.
local function record_failure(edge, child)
  local parent = edge.parent
  local effect = edge.effect
  if effect == 'neutral' or effect == 'skip' then return end
  if child.state == STATE.CANCELLED and ending_of(child) == ENDING.CANCELLED then return end
  if effect ~= 'met' then
    parent.is_passed_on = true
  elseif edge.on == EDGE_ON.SUCCESS or edge.policy ~= EDGE_POLICY.IGNORE then
    parent.is_handled = true
  end
end

-- Sums up the effects of edges by child, so that each child's HASH is changed once.
local function sum_by_child(counted)
  local sums, order = {}, {}
  for _, edge in ipairs(counted) do
    local sum = sums[edge.child]
    if not sum then
      sum = { child = edge.child, left = 0, failed_edges = {} }
      sums[edge.child] = sum
      order[#order + 1] = sum
    end
    sum.left = sum.left + 1
    if edge.effect ~= 'met' then
      sum[edge.effect] = (sum[edge.effect] or 0) + 1
      sum.has_exceptions = true
    end
    if edge.effect == 'lost' or not sum.parent then sum.parent = edge.parent.id end
    sum.early = sum.early or edge.early
    if edge.parent.failed then sum.failed_edges[#sum.failed_edges + 1] = edge end
  end
  return order
end

-- Adds the edge counts from sum_by_child to HASH pending-parents:<child>. Returns how many edges
-- the child still waits for. If the HASH is corrupt, fails the child and returns -1.
local function store_sum(sum, key)
  local left = redis.pcall('HINCRBY', key, 'left', -sum.left)
  if type(left) ~= 'number' then
    redis.call('UNLINK', key)
    local task = load_record(sum.child)
    if task and task.state == STATE.WAITING then
      remove_from_backlog(task)
      fail_unreadable(task)
    end
    return -1
  end
  if sum.has_exceptions then
    for _, effect in ipairs({ 'neutral', 'lost', 'skip', 'ignored' }) do
      if sum[effect] then redis.pcall('HINCRBY', key, effect, sum[effect]) end
    end
  end
  return left
end

-- Starts, skips or cancels a child if its parents' outcomes decide its fate. `pending` holds the
-- child's counters, or is nil if no decision is possible yet.
local function update_child(sum, pending)
  local child = load_record(sum.child)
  if not child then return end
  if pending and child.state == STATE.WAITING then
    local decision = decision_of(pending)
    if decision == 'go' and pending.left > 0 and pending.early == EARLY_START.CANCEL_REST then
      due_at(now, DUE.CANCEL_PARENTS .. child.id)
      add_markers(child.queue, '*', 1)
    end
    apply_decision(decision, child, sum.parent, pending.ignored)
  end
  for _, edge in ipairs(sum.failed_edges) do
    record_failure(edge, child)
  end
end

-- Applies a parent's outcome to each child that has only one incoming edge, and so needs no
-- counters. If a child has gained more parents since its edge was stored, the edge is appended to
-- `counted` for the caller to handle.
local function fire_singles(singles, counted)
  local keys = {}
  for i, edge in ipairs(singles) do
    keys[i] = KEYS[1] .. 't:' .. edge.child
  end
  -- Cache suspended tasks by ID, since one task often waits for many of these parents.
  local waiters = {}
  for i, text in ipairs(#keys > 0 and redis.call('MGET', unpack(keys)) or {}) do
    local edge = singles[i]
    local task = waiters[edge.child] or text and parse_record(text)
    if task then task.id = edge.child end
    if task and edge.policy == EDGE_POLICY.RESUME then
      waiters[task.id] = task
      waits.task_ended(task, edge.parent.id)
      edge.parent.is_handled = true
    elseif task and has_flag(task, FLAG.HAS_PENDING_PARENTS) then
      -- This was the child's only edge when it was stored, but the child has since gained more
      -- parents. So update the child's edge counters instead of deciding from this edge alone.
      counted[#counted + 1] = edge
    elseif task then
      local pending = { of = 1, want = 0, left = 0, neutral = 0, lost = 0, skip = 0, ignored = 0 }
      if edge.effect ~= 'met' then pending[edge.effect] = 1 end
      apply_decision(decision_of(pending), task, edge.parent.id, pending.ignored)
      if edge.parent.failed then record_failure(edge, task) end
    end
  end
end

-- Cancels a child whose condition was too expensive to evaluate, since both running and skipping
-- it could be wrong. As with a failed parent, its fallback does not run, and its flow fails.
local function cancel_for_condition(edge)
  local child = load_record(edge.child)
  if not child or child.state ~= STATE.WAITING then return end
  local REASON = 'condition-too-large'
  local message = string.format(
    'its condition has to compare more than 100,000 values in the result of task %s. '
      .. 'Let that task return the answer in a field of its own',
    edge.parent.id
  )
  add_flag(child, FLAG.PARENT_FAILED)
  remove_from_backlog(child)
  end_task(child, STATE.CANCELLED, reason_json(REASON, message), REASON)
end

function resolver.fire_edges(edges)
  local singles, counted = {}, {}
  for _, edge in ipairs(edges) do
    if edge.is_too_expensive then cancel_for_condition(edge) end
    -- The child is on another shard, so send the outcome there; see shards/lib/remote_waits.
    if string.sub(edge.n, 1, 1) == EDGE_MARK.REMOTE then
      send_to_shard(edge.child, 'ended', string.sub(edge.n, 2), edge.child, edge.parent.ended)
      if edge.policy == EDGE_POLICY.RESUME then edge.parent.is_handled = true end
    elseif edge.n == '' then
      singles[#singles + 1] = edge
    else
      counted[#counted + 1] = edge
    end
  end
  fire_singles(singles, counted)
  for _, sum in ipairs(sum_by_child(counted)) do
    local key = KEYS[1] .. 'pending-parents:' .. sum.child
    local left = store_sum(sum, key)
    -- Read the child's counters only if a decision is possible. Normally that happens once, when
    -- its last parent has ended.
    local pending
    if left == 0 or sum.has_exceptions or sum.early then
      pending = load_pending_parents(sum.child)
    end
    if pending or #sum.failed_edges > 0 then update_child(sum, pending) end
    -- If the child's HASH had been deleted, HINCRBY has recreated it, so delete it again.
    if left < 0 and redis.call('HEXISTS', key, 'of') == 0 then redis.call('DEL', key) end
  end
end

return resolver
