--[[
tasks/lib/retention: decides when a task's record is deleted, and cancels descendants.

A record is retained while a flow or another task needs it. tasks/lib/needs stores these references,
and `needed_by` evaluates them. Only this module deletes the records of ended tasks, and only
tasks/lib/expiring_record sets their expiry, with two exceptions: tasks/lib/plain_finish handles
tasks that nothing needs, and tasks/lib/expire_result shortens an existing expiry, also for
tasks/lib/drop_kept_results.

Call `review(id)` after a change that may affect how long a task is kept. The review is deferred to
`propagate_completions()`, when no caller has unsaved records. A review does three things:

  1. It cancels the task's spawned children, if that was requested.
  2. It *releases* the tasks that this task no longer needs, by dropping its references to them.
  3. It keeps the task's record, gives it a TTL, or deletes it.

If the work budget (lib/work) runs out, the timer DUE.RETENTION continues the review.

Cancelling many children takes several calls, so HASH spawned:<id> stores the progress. Its field
cancel_at is the next index in LIST needs:<id>, and cancel_until is the index at which to stop.

This module manages the flags PURGED, CANCELLED_WITH_PARENT, RELEASED_NEEDS, HAS_REMOTE_KEYS and
OUTCOME_USED.
]]
--- @import now, now_text from lib/clock
--- @import close_cancelled_session from lib/features
--- @import spend_work, work_left from lib/work
--- @import forget_failure, leave_job from jobs/lib/members
--- @import forget_earlier_rounds from journal/lib/earlier_rounds
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import tasks/lib/dead_letters as dead_letters
--- @import release_data, remember_id, result_ttl_ms from tasks/lib/expiring_record
--- @import write_expiring_record from tasks/lib/expiring_record
--- @import task_bytes from tasks/lib/make_ready
--- @import persist_task, write_flag from tasks/lib/needs
--- @import change_counter from tasks/lib/queue
--- @import add_markers from tasks/lib/ready_lists
--- @import add_flag, format_record, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import remove_flag from tasks/lib/record

local retention = { pending = false }
local to_review = {}

local function key(kind, id)
  return KEYS[1] .. kind .. id
end

local function expires_at(task)
  return tonumber(task.since) + result_ttl_ms(task, task.text)
end

local function is_cancelling(task)
  if not has_flag(task, FLAG.NEEDS_OTHERS) then return false end
  return redis.pcall('HEXISTS', key('spawned:', task.id), 'cancel_until') == 1
end

-- Returns the state of the task's flow; nil when there is none, or it is being deleted.
local function flow_state(task)
  local flow = not task.left_flow and option(task, OPTION.FLOW)
  local state = flow and redis.pcall('HGET', key('flow:', flow), 'state')
  return type(state) == 'string' and state ~= 'swept' and state or nil
end

-- Finds a task that still needs the record of task `id`; see tasks/lib/needs. Returns the found
-- task's ID, or nil, and whether the found task is unfinished.
local function find_needing_task(id)
  local holders = redis.pcall('ZRANGE', key('needed-by:', id), 0, 4, 'WITHSCORES')
  for at = 1, #holders, 2 do
    -- Ignore the remaining tasks, which need only this task's record and not its result (they
    -- sort last). An example is a descendant that spends from this task's budget. If that
    -- descendant were on another shard, it would always count as unfinished below, and neither
    -- task could ever be purged.
    if tonumber(holders[at + 1]) == NEEDED_AS.RECORD_ONLY then break end
    local holder_id = holders[at]
    local holder = load_record(holder_id)
    if holder and not has_ended(holder) then return holder_id, true end
    if not holder and is_on_other_shard(holder_id) then return holder_id, true end
  end
  return holders[1], false
end

-- Returns nil if a task's record may be deleted. Otherwise returns a description of the flow or
-- task that needs the record. The second result is true if that flow or task is unfinished, and
-- false if it has ended but could be retried.
local function needed_by(task)
  local id = task.id
  local state = flow_state(task)
  if state == 'running' or state == 'retrying' then
    return 'flow ' .. option(task, OPTION.FLOW), true
  end
  local is_active = not has_ended(task) and task.state ~= STATE.WAITING
  if is_active or is_cancelling(task) then return 'task ' .. id, true end
  if redis.pcall('HEXISTS', KEYS[1] .. 'edge-progress', id) == 1 then
    return 'the dependents of ' .. id, true
  end
  if has_flag(task, FLAG.NEEDED_BY_OTHERS) then
    local holder_id, is_unfinished = find_needing_task(id)
    if holder_id then return 'task ' .. holder_id, is_unfinished end
  end
  return state and 'flow ' .. option(task, OPTION.FLOW), false
end

retention.needed_by = needed_by

function retention.review(id)
  to_review[#to_review + 1] = id
  retention.pending = true
end

-- Deletes the keys beside a task's record that hold the user's data.
function retention.delete_data(id)
  redis.call(
    'UNLINK',
    key('p:', id),
    key('o:', id),
    key('log:', id),
    key('log-nonce:', id),
    key('progress:', id),
    key('checkpoint:', id),
    key('output:', id),
    key('output-steps:', id),
    key('unread-signals:', id),
    key('put-backs:', id),
    key('earlier-runs:', id),
    key('spawned:', id),
    key('journal:', id)
  )
end

-- Deletes all keys of a task. `task` is nil if its record cannot be read. A task can be in the
-- state WAITING here only if its flow never started.
local function delete_record(id, task)
  if task and task.state == STATE.WAITING then
    change_counter(task.queue, 'waiting', -1)
    change_counter(task.queue, 'waiting_bytes', -task_bytes(task))
    leave_job(task)
  end
  if task and task.state == STATE.FAILED then forget_failure(task) end
  dead_letters.unlist(id)
  redis.call('ZREM', KEYS[1] .. 'due', DUE.TOTAL_TIMEOUT .. id, DUE.RETENTION .. id)
  retention.delete_data(id)
  redis.call(
    'UNLINK',
    key('t:', id),
    key('budget:', id),
    key('children:', id),
    key('pending-parents:', id),
    key('needed-by:', id)
  )
  if not task then return end
  remember_id(task, 0)
  local unique = option(task, OPTION.UNIQUE)
  if not unique then return end
  -- Delete the keys that still point to this task; see tasks/lib/supersede and
  -- tasks/lib/unread_signals.
  for _, kind in ipairs({ 'last-call:', 'failed-receiver:' }) do
    if redis.pcall('GET', key(kind, unique)) == id then redis.call('DEL', key(kind, unique)) end
  end
end

-- Deletes a task now, or as soon as nothing needs it, and removes it from the dead letters. The
-- optional table `how` has two flags:
-- - keep_listed: if an unfinished flow or task still needs this task, leave this task among the
--   dead letters, and return a description of what needs it.
-- - left_flow: do not keep the task for the sake of its own flow. Use this when deleting the
--   flow.
function retention.delete(id, how)
  local task = load_record(id)
  local holder
  local unfinished = false
  if task then
    task.left_flow = how and how.left_flow
    holder, unfinished = needed_by(task)
  end
  if redis.call('EXISTS', key('needs:', id)) == 1 then retention.review(id) end
  if not holder then return delete_record(id, task) end
  write_flag(task, FLAG.PURGED)
  if how and how.keep_listed and unfinished then return holder end
  dead_letters.unlist(id)
end

-- Starts cancelling a task's children, unless they are already being cancelled along with its
-- flow.
function retention.cancel_children(task)
  local flow = option(task, OPTION.FLOW)
  local amount = redis.pcall('LLEN', key('needs:', task.id))
  local is_left_to_flow = flow
    and redis.pcall('HEXISTS', key('flow:', flow), 'cancel') == 1
    and redis.pcall('HEXISTS', key('spawned:', task.id), 'outside_flow') ~= 1
  if type(amount) ~= 'number' or is_left_to_flow then return end
  if amount > 0 then
    redis.pcall('HSET', key('spawned:', task.id), 'cancel_at', 0, 'cancel_until', amount)
  end
  retention.review(task.id)
end

-- Passes a cancel on from a task that has ended. If it has failed, its children and its questions
-- continue until now.
function retention.cancel_after_end(task)
  if task.state == STATE.FAILED then
    redis.pcall('HSET', key('spawned:', task.id), 'cancelled_version', task.version)
  end
  if has_flag(task, FLAG.NEEDS_OTHERS) then retention.cancel_children(task) end
end

-- Cancels a session or the task of a durable listener, because its owner is cancelled. See
-- tasks/adopt.
function retention.cancel_adopted(id, cancel)
  if is_on_other_shard(id) then return send_to_shard(id, 'cancel-adopted', id) end
  local task = load_record(id)
  if not task then return close_cancelled_session(id) end
  if has_ended(task) then return retention.cancel_after_end(task) end
  cancel(task, 'the task that asked it, or that opened its session, was cancelled')
end

function retention.cancel_child(parent, id, cancel)
  if redis.pcall('HEXISTS', key('spawned:', parent.id), 'a:' .. id) == 1 then
    return retention.cancel_adopted(id, cancel)
  end
  local needed_as = tonumber(redis.pcall('ZSCORE', key('needed-by:', id), parent.id))
  if needed_as ~= NEEDED_AS.CHILD then return end
  if is_on_other_shard(id) then return send_to_shard(id, 'cancel-child', id, parent.id) end
  local child = load_record(id)
  if not child then return end
  if not has_ended(child) then
    add_flag(child, FLAG.CANCELLED_WITH_PARENT)
    local reason = 'task ' .. parent.id .. ', which spawned it, or an ancestor was cancelled'
    return cancel(child, reason)
  end
  -- FLAG.PARENT_FAILED means that the child ended because a dependency did not succeed, such as a
  -- sibling that was cancelled a moment ago. Treat such a child as cancelled with its parent too.
  if has_flag(child, FLAG.PARENT_FAILED) then write_flag(child, FLAG.CANCELLED_WITH_PARENT) end
  retention.cancel_after_end(child)
end

-- Cancels a page of a task's children, and returns true when done. Stops early if the parent has
-- been retried in the meantime.
local function cancel_page(task, cancel)
  local place = redis.pcall('HMGET', key('spawned:', task.id), 'cancel_at', 'cancel_until')
  if not place[2] then return true end
  local first = tonumber(place[1] or 0) or 0
  local stop = tonumber(place[2]) or 0
  if has_ended(task) or has_flag(task, FLAG.CANCEL_REQUESTED) then
    local last = math.min(stop, first + math.floor(work_left() / WORK.PER_TRANSITION) + 1)
    for _, id in ipairs(redis.pcall('LRANGE', key('needs:', task.id), first, last - 1)) do
      retention.cancel_child(task, id, cancel)
      spend_work(WORK.PER_TRANSITION)
    end
    redis.call('HSET', key('spawned:', task.id), 'cancel_at', last)
    if last < stop then return false end
  end
  redis.call('HDEL', key('spawned:', task.id), 'cancel_at', 'cancel_until')
  return true
end

-- Records that another task has relied on the result of the ended task `id`. This sets
-- FLAG.OUTCOME_USED, which prevents rewinding task `id` to an earlier step.
--
-- Does nothing if `except_parent` spawned the task. A parent's use needs no flag, because its
-- journal already shows which children it waited for.
function retention.note_use(id, except_parent)
  if is_on_other_shard(id) then return send_to_shard(id, 'used', id, except_parent or '') end
  local task = redis.call('EXISTS', key('journal:', id)) == 1 and load_record(id)
  if not task or not has_ended(task) then return end
  if except_parent and option(task, OPTION.SPAWNED_BY) == except_parent then return end
  write_flag(task, FLAG.OUTCOME_USED)
end

local function can_rewind_success(task)
  return not option(task, OPTION.FLOW)
    and redis.pcall('HEXISTS', key('journal:', task.id), 'has_steps') == 1
end

-- Returns whether a task may have unfinished descendants, which a cancellation would have to
-- reach.
local function may_have_unfinished_descendants(task)
  local LOOKED_AT_MAX = 20
  local ids = redis.pcall('LRANGE', key('needs:', task.id), 0, LOOKED_AT_MAX)
  if #ids > LOOKED_AT_MAX then return true end
  spend_work(#ids)
  for _, id in ipairs(ids) do
    local needed_as = tonumber(redis.pcall('ZSCORE', key('needed-by:', id), task.id))
    local child = needed_as == NEEDED_AS.CHILD and load_record(id)
    if child and (not has_ended(child) or has_flag(child, FLAG.NEEDS_OTHERS)) then return true end
  end
  return false
end

-- Returns whether an ended task may drop its references to other tasks right away. Only a
-- succeeded task may. But if the task could be rewound to an earlier step, it keeps them in two
-- cases:
-- - Other shards have records of the children that it spawned or the messages that it sent.
--   Without those records, running the task again would create duplicates.
-- - The task may have unfinished descendants, which a later cancellation has to find.
local function releases_at_once(task)
  if task.state ~= STATE.SUCCEEDED then return false end
  if not can_rewind_success(task) then return true end
  return not has_flag(task, FLAG.HAS_REMOTE_KEYS) and not may_have_unfinished_descendants(task)
end

-- Drops a batch of one task's references to other tasks, so that their records can be deleted.
-- `holder` is that task's ID, and `task` is its record, or nil if this shard has none. Returns
-- true when no references are left.
local function release_page(holder, task)
  local has_succeeded = task and task.state == STATE.SUCCEEDED
  -- Spend at most half of the remaining work budget (lib/work) on dropping references. The other
  -- half is for checking afterwards whether each released task can be deleted.
  local size = math.max(1, math.floor(work_left() / WORK.PER_TRANSITION / 2))
  for _, id in ipairs(redis.pcall('LPOP', key('needs:', holder), size) or {}) do
    local needed_as = has_succeeded and redis.pcall('ZSCORE', key('needed-by:', id), holder)
    if tonumber(needed_as) == NEEDED_AS.OTHER then retention.note_use(id, holder) end
    redis.pcall('ZREM', key('needed-by:', id), holder)
    if is_on_other_shard(id) then
      -- Tell the other shard to drop this task's references. The message "forget" also deletes
      -- that shard's keys for deduplicating the task's published messages, while "release-needs"
      -- keeps them. Keep them if the task can still be rewound, because a second run must not
      -- publish duplicates.
      local may_need_keys = has_succeeded and releases_at_once(task) and can_rewind_success(task)
      send_to_shard(id, may_need_keys and 'release-needs' or 'forget', holder)
    else
      retention.review(id)
    end
    spend_work(WORK.PER_TRANSITION)
  end
  return (tonumber(redis.pcall('LLEN', key('needs:', holder))) or 0) == 0
end

-- Returns whether `task` is a dead letter that a flow or another task still needs, so that a
-- purge must keep it. Descendants that only spend from its budget are ignored. The dead letter
-- retains those descendants, so if they also retained the dead letter, neither could ever be
-- deleted.
local function is_needed_dead_letter(task)
  if not redis.call('ZSCORE', KEYS[1] .. 'dead', task.id) then return false end
  local holder, is_unfinished = needed_by(task)
  if not holder then return false end
  local strongest = redis.pcall('ZRANGE', key('needed-by:', task.id), 0, 0, 'WITHSCORES')
  return is_unfinished or tonumber(strongest[2]) ~= NEEDED_AS.RECORD_ONLY
end

-- Returns whether an ended task must keep its references to other tasks. The references are
-- needed to retry the task, and to find its descendants if its parent is cancelled.
--
-- A task does not keep its references merely because another task refers to it. Two tasks that
-- refer to each other would then never be deleted.
local function still_needs_others(task)
  local parents =
    redis.pcall('ZCOUNT', key('needed-by:', task.id), NEEDED_AS.CHILD, NEEDED_AS.CHILD)
  if parents == 1 then return true end
  -- Keep the owners of the inherited budgets while the task's flow exists. Nodes that are added
  -- to the flow later need those budgets too.
  if option(task, OPTION.INHERITED_BUDGETS) and flow_state(task) then return true end
  if releases_at_once(task) then return false end
  if flow_state(task) then return true end
  if is_needed_dead_letter(task) then return true end
  if has_flag(task, FLAG.PURGED) then return false end
  if task.state ~= STATE.FAILED then
    local until_ms = expires_at(task)
    if until_ms <= now then return false end
    local timer = DUE.RETENTION .. task.id
    redis.call('ZADD', KEYS[1] .. 'due', string.format('%.0f', until_ms), timer)
  end
  return true
end

-- Keeps an ended task's record while a flow or another task needs it. A record that is not needed
-- is deleted or given a TTL, unless the task is a dead letter.
local function set_lifetime(task)
  if needed_by(task) then return persist_task(task.id) end
  if has_flag(task, FLAG.PURGED) then return delete_record(task.id, task) end
  if task.state == STATE.FAILED then return end -- A dead letter does not expire.
  local left_ms = math.max(0, expires_at(task) - now)
  local is_kept = write_expiring_record(task, format_record(task), left_ms)
  if not is_kept then delete_record(task.id, task) end
end

-- Tries again to free the data of a task with on_end hooks. It could not be freed when the task
-- ended, because the hooks had not run yet. Returns the updated record.
local function release_data_after_hooks(task)
  if not string.find(task.options, END_NOTICE.HEADER, 1, true) then return task end
  release_data(task)
  return load_record(task.id)
end

-- Cancels a task's children if requested, drops the references that it no longer needs, and
-- decides how long its record lives. Returns false if work is left for a later call.
local function review_task(id, cancel)
  local task = load_record(id)
  if not task then return release_page(id) end
  if has_flag(task, FLAG.NEEDED_BY_OTHERS) and redis.call('EXISTS', key('needed-by:', id)) == 0 then
    remove_flag(task, FLAG.NEEDED_BY_OTHERS)
    redis.call('SET', key('t:', id), format_record(task))
  end
  if has_flag(task, FLAG.NEEDS_OTHERS) and not cancel_page(task, cancel) then return false end
  if not has_ended(task) then
    if redis.pcall('HEXISTS', key('spawned:', id), 'needs_left') ~= 1 then return true end
    return forget_earlier_rounds(task)
  end
  task = release_data_after_hooks(task)
  if has_flag(task, FLAG.NEEDS_OTHERS) then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.RETENTION .. id)
    if still_needs_others(task) then return true end
    -- Prevent a later requeue. The task is about to release the records of other tasks, which a
    -- replay of its handler would need.
    if has_flag(task, FLAG.PURGED) then dead_letters.unlist(id) end
    if not releases_at_once(task) then write_flag(task, FLAG.RELEASED_NEEDS) end
    if not release_page(id, task) then return false end
  end
  set_lifetime(task)
  return true
end

local function continue_later(id, wake)
  redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.RETENTION .. id)
  if redis.call('PTTL', key('t:', id)) >= 0 then persist_task(id) end
  local task = wake and load_record(id)
  if task then add_markers(task.queue, '*', 1) end
end

-- Runs review_task for each task that was passed to retention.review. `cancel` is the function
-- cancel_task from tasks/lib/cancel.
function retention.run(cancel)
  local ids = to_review
  local wake = true
  to_review = {}
  retention.pending = false
  for _, id in ipairs(ids) do
    spend_work(WORK.PER_TRANSITION)
    if work_left() < 0 or not review_task(id, cancel) then
      continue_later(id, wake)
      wake = false
    end
  end
end

return retention
