--[[
tasks/lib/admission: decides whether a task may enter its queue.

These modules call `admit` before they put a task into a queue:

  tasks/lib/create_tasks    for enqueues, spawns, schedules and plans
  flows/lib/add_flow_tasks  for flow nodes and other tasks with dependencies
  tasks/lib/requeue_task    for manual retries, requeues and rewinds

An accepted task is not checked again before it ends. So a task is never rejected when it is retried
automatically, when its wait ends, or when its dependencies have ended.

The rules are checked in this order:

  1. If the task is being requeued, it is allowed to run again and its dependencies have succeeded.
  2. If it has an ordered limit, it can be added to that order; see limits/lib/ordered_keys.
  3. No other task of its tenant holds its unique key, see tasks/lib/unique_keys.
  4. Its queue has room. A duplicate adds no task, so it needs none.

`admit` records its decisions only in memory. The caller stores its tasks, and then calls
write_admissions(). So a call that is rejected as a whole has nothing to undo.

A *candidate* describes tasks with equal options:

  stored_spec  their spec line
  queue        the queue in which they need room
  unique       the digest of their unique key, or ""
  mode         a UNIQUE_MODE, or ""
  refusal      the ENQUEUED status to return if they break rule 1 or 2, otherwise nil
  is_enqueue   true if a cancelled task that still holds the unique key is reported as
               ENQUEUED.HOLDER_CANCELLED. Otherwise the status is ENQUEUED.DUPLICATE
  ordered_key  the limiter that runs them in order, or nil; set by prepare_candidate

With several shards, each shard has a share of a queue's capacity. A shard whose share is used up
cannot tell whether the whole queue is full, so it returns ENQUEUED.NO_ROOM. The client then checks
the other shards. If they are full too, it calls again with on_full set to reject-now or shed-now.
]]
--- @import now from lib/clock
--- @import find_order_refusal, find_ordered_keys from limits/lib/ordered_keys
--- @import get_share from shards/lib/backlog_share
--- @import backlog_of from tasks/lib/backlog
--- @import get_queue_settings from tasks/lib/queue
--- @import tasks/lib/unique_keys as unique_keys

-- How this call handles a full queue. begin_admission sets these variables.
local on_full, has_asked_other_shards, make_room
local room_left -- Maps each queue name to its remaining capacity, as returned by room_in.
-- When a task does not fit into its queue, its unique key and its ordered limiter are added to this
-- set. Later tasks in this call with the same key or limiter are rejected too, even if they would
-- fit, so that they cannot overtake the first task.
local waiting_keys
local has_ordered_limits
local orders_by_spec = {} -- Caches what prepare_candidate has found out about a spec line.

-- Resets this module's state, discarding the decisions of earlier `admit` calls. `mode` is the
-- on_full argument of tasks/enqueue. To shed tasks from a full queue, pass shed_for_room
-- (tasks/lib/shed) as `room_maker`.
local function begin_admission(mode, room_maker)
  on_full = string.match(mode, '^%l*')
  has_asked_other_shards = string.find(mode, '-now', 1, true) ~= nil
  make_room = room_maker
  room_left = {}
  waiting_keys = {}
  if is_loaded(unique_keys) then unique_keys.reset() end
end

-- Sets `candidate.ordered_key` if the tasks have an ordered limit, or `candidate.refusal` if they
-- cannot be added to its order. Call this once per candidate, before `admit`.
local function prepare_candidate(candidate)
  if not string.find(candidate.stored_spec, ' ' .. OPTION.LIMITS .. '=', 1, true) then return end
  has_ordered_limits = has_ordered_limits or redis.call('EXISTS', KEYS[1] .. 'ordered-limits')
  if has_ordered_limits == 0 then return end
  local spec = candidate.stored_spec
  local order = orders_by_spec[spec]
  if not order then
    local keys = find_ordered_keys(spec)
    order = { key = keys[1], refusal = #keys > 0 and find_order_refusal(spec, keys) }
    orders_by_spec[spec] = order
  end
  if order.refusal then
    candidate.refusal = candidate.refusal or ENQUEUED.CANNOT_ORDER .. order.refusal
  else
    candidate.ordered_key = order.key
  end
end

-- Returns how many more tasks and bytes a queue can accept, after this call's admissions so far.
-- Returns false if no bound applies.
local function room_in(queue)
  local left = room_left[queue]
  if left ~= nil then return left end
  local settings = on_full ~= 'force' and get_queue_settings(queue)
  left = false
  if settings and settings.bounded then
    local tasks, bytes = backlog_of(queue)
    local share = get_share(queue)
    local bounds = share or { tasks = settings.high, bytes = settings.max_bytes }
    left = {
      tasks = settings.high > 0 and bounds.tasks - tasks or math.huge,
      bytes = settings.max_bytes > 0 and bounds.bytes - bytes or math.huge,
      may_grow = share and not has_asked_other_shards,
    }
  end
  room_left[queue] = left
  return left
end

-- Deducts a task from the remaining capacity `left`. Returns an ENQUEUED status if it does not fit.
-- `holder` is the task being replaced, if any.
local function take_room(left, candidate, id, size, args, holder)
  local stays_in_queue = holder and holder.queue == candidate.queue
  local tasks = stays_in_queue and 0 or 1
  local bytes = stays_in_queue and size - holder.size or size
  -- Treat negative capacity as 0. Even in an overfull queue, a new task may then replace an
  -- existing task, as long as the queue does not grow.
  local fits = tasks <= math.max(0, left.tasks) and bytes <= math.max(0, left.bytes)
  if not fits then
    if not make_room or left.may_grow then return ENQUEUED.NO_ROOM end
    -- If the new task replaces `holder`, do not let make_room shed a queued task, because it might
    -- pick `holder` itself.
    local refusal = make_room(candidate, id, args, not holder and left, size)
    if refusal then return refusal end
  end
  left.tasks = left.tasks - tasks
  left.bytes = left.bytes - bytes
  return nil
end

-- Returns nil if a task may enter its queue, or else an ENQUEUED status. `size` is the number of
-- bytes that count against the queue's max_bytes. `args` is needed only if the new task may be
-- shed, or may replace the holder of its unique key.
local function admit(candidate, id, size, args)
  if candidate.refusal then return candidate.refusal end
  local unique = candidate.unique ~= '' and candidate.unique
  local ordered_key = candidate.ordered_key
  if waiting_keys[unique] or waiting_keys[ordered_key] then return ENQUEUED.NO_ROOM end

  local holder, effect
  if unique then
    holder, effect = unique_keys.find_holder(candidate, id)
    if effect == 'refuse' then return unique_keys.refusal(candidate, holder) end
  end

  local replaced = effect == 'replace' and holder
  local left = room_in(candidate.queue)
  local refusal = left and take_room(left, candidate, id, size, args, replaced)
  if refusal == ENQUEUED.NO_ROOM then
    if unique then waiting_keys[unique] = true end
    if ordered_key then waiting_keys[ordered_key] = true end
  end
  if refusal then return refusal end

  if replaced then
    unique_keys.replace(holder, candidate, id, size, args)
    return ENQUEUED.DUPLICATE .. holder.id
  end
  if unique then unique_keys.take(candidate, id, size, holder) end
  return nil
end

-- Writes the decisions of `admit` to Redis: which tasks now hold unique keys, and which existing
-- tasks get new arguments and options.
local function write_admissions()
  if is_loaded(unique_keys) then unique_keys.write() end
end

local function queue_full_reply(name)
  local settings = get_queue_settings(name)
  local tasks, bytes = backlog_of(name)
  return { 'full', name, tasks, settings.high, bytes, settings.max_bytes }
end

-- Returns whether this call creates no task at all if one does not fit.
local function rejects_when_full()
  return on_full == 'reject'
end

-- Handles a full queue. Returns the "full" reply if the call is rejected, or a false value if the
-- caller should wait and retry.
local function reject_or_wait(queue)
  if on_full == 'reject' then return not room_left[queue].may_grow and queue_full_reply(queue) end
  -- Record that a producer is waiting for room. Scripts that free capacity wake producers only if
  -- this timestamp is recent; see tasks/lib/backlog.
  redis.call('HSET', KEYS[1] .. 'queue:' .. queue, 'wanted', now)
  return nil
end

return {
  begin_admission = begin_admission,
  prepare_candidate = prepare_candidate,
  room_in = room_in,
  admit = admit,
  write_admissions = write_admissions,
  queue_full_reply = queue_full_reply,
  rejects_when_full = rejects_when_full,
  reject_or_wait = reject_or_wait,
}
