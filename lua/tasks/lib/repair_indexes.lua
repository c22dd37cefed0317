--[[
tasks/lib/repair_indexes: repairs index entries that disagree with their tasks' records.

Each function takes one index entry that an audit suspects, and checks the entry again, because the
data may have changed since the audit read it. tasks/repair_inconsistency calls these functions.
]]
--- @import tasks/lib/dead_letters as dead_letters
--- @import ready_list_of from tasks/lib/make_ready
--- @import update_ready_index from tasks/lib/ready_index
--- @import wake_workers from tasks/lib/ready_lists
--- @import has_ended, has_flag, load_record, option, runs_under from tasks/lib/record
--- @import report_problem, zset_has from tasks/lib/repair
--- @import tasks/lib/tenant_fairness as fairness

-- Removes a stale lease, given as "<task ID>|<fencing token>". A lease is stale unless its task is
-- running with that token.
local function repair_lease(member)
  local id = string.sub(member, 1, LENGTH.ID)
  local task = load_record(id)
  if runs_under(task, member) or not zset_has('lease', member) then return end
  report_problem(id, task, 'a lease without a claim', 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'lease', member)
  end)
end

-- Returns whether the audit skips this kind of timer. Some timers are harmless when stale, because
-- they check for remaining work when they fire. Others cannot be verified, because they do not
-- refer to a record on this shard.
local function ends_by_itself(kind, subject)
  if kind == DUE.RETENTION or kind == DUE.FLOW_CANCEL or kind == DUE.WAIT_EDGES then
    return #subject == LENGTH.ID
  end
  -- A limiter's timer may outlive its waiting tasks. For example, a task of another shard can move
  -- on to wait for another limiter, and shard 0 forgets a task that has stopped asking.
  if kind == DUE.LIMIT_ROOM or kind == DUE.SESSION or kind == DUE.JOB_CANCEL then return true end
  if kind == DUE.STEP_CHECK or kind == DUE.STEP_TURN or kind == DUE.END_SNOOZE then return true end
  return kind == DUE.PERMIT_CHECK or kind == DUE.REMOTE_WAIT or kind == DUE.CYCLE_SEARCH
end

-- Returns whether a timer in ZSET due is still needed. `kind` is its DUE prefix, and `task` is the
-- record of `id`, or nil.
local function is_still_due(kind, id, task)
  if kind == DUE.NEXT_EDGES then
    return redis.call('HEXISTS', KEYS[1] .. 'edge-progress', id) == 1
  end
  if kind == DUE.FLOW_RETRY then
    -- Keep the timer while the flow is being retried. The field `at`, which is the index of the
    -- next task that the retry will visit, exists only during a retry.
    return redis.pcall('HEXISTS', KEYS[1] .. 'flow:' .. id, 'at') == 1
  end
  if kind == DUE.CANCEL_PARENTS then
    -- Keep the timer if the task has parents to cancel. The field `rivals` holds the IDs of the
    -- parents that are cancelled when the task starts early; see flows/lib/edge_rules.
    return redis.call('HEXISTS', KEYS[1] .. 'pending-parents:' .. id, 'rivals') == 1
  end
  if not task then return false end
  if kind == DUE.WAIT_TIMEOUT then return task.state == STATE.SUSPENDED end
  return not has_ended(task)
end

local function repair_due(member)
  local kind = string.sub(member, 1, 1)
  local subject = string.sub(member, 2)
  if ends_by_itself(kind, subject) then return end
  local task = load_record(string.sub(member, -LENGTH.ID))
  local has_prefix = #member > LENGTH.ID
  if has_prefix and is_still_due(kind, subject, task) then return end
  if not has_prefix and task and task.state == STATE.SCHEDULED then return end
  if not zset_has('due', member) then return end
  local what = has_prefix and 'a time limit of a task that has ended'
    or 'a due time of a task that is not scheduled'
  report_problem(string.sub(member, -LENGTH.ID), task, what, 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'due', member)
  end)
end

local function repair_dead(id)
  local task = load_record(id)
  if task and task.state == STATE.FAILED then return end
  if not task and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then return end
  if not zset_has('dead', id) then return end
  local what = task and 'wrongly listed as a dead letter' or 'a dead letter that is gone was listed'
  report_problem(id, task, what, 'removed', function()
    dead_letters.unlist(id)
  end)
end

local function repair_held_entry(id)
  local task = load_record(id)
  local is_held = task and has_flag(task, FLAG.HELD) and not has_ended(task)
  if is_held or not zset_has('held', id) then return end
  report_problem(id, task, 'wrongly listed as held', 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'held', id)
  end)
end

local function repair_cancel(id)
  local task = load_record(id)
  if task and task.state == STATE.RUNNING then return end
  if redis.call('SISMEMBER', KEYS[1] .. 'cancels', id) == 0 then return end
  report_problem(id, task, 'a cancel request for a task that is not running', 'removed', function()
    redis.call('SREM', KEYS[1] .. 'cancels', id)
  end)
end

local function repair_payload(id)
  if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then return end
  for _, value in ipairs({ { 'p:', 'arguments' }, { 'o:', 'the outcome' } }) do
    local prefix, content = unpack(value)
    local key = KEYS[1] .. prefix .. id
    if redis.call('EXISTS', key) == 1 then
      report_problem(id, nil, content .. ' of a missing task', 'deleted', function()
        redis.call('UNLINK', key)
      end)
    end
  end
end

-- Frees a unique key that has no valid holder. Keys with a TTL are left to expire.
local function repair_unique(digest)
  local key = KEYS[1] .. 'unique:' .. digest
  local holder = redis.call('MGET', key)[1]
  if not holder or redis.call('PTTL', key) > 0 then return end
  local task = load_record(holder)
  local alive = task and not has_ended(task)
  if alive and option(task, OPTION.UNIQUE) == digest then return end
  local what = 'a unique key was held by a task that had ended, or never asked for it'
  report_problem(holder, task, what, 'freed', function()
    redis.call('DEL', key)
  end)
end

-- Returns the queue name and list name in a ready list's Redis key, or nil. Both names may contain
-- colons, so the key cannot simply be split. The names are taken from the record of a task in the
-- list instead.
local function owner_of_list(key)
  -- Check only the first 250 entries (0 to 249), to limit the work. This number must agree with the
  -- 250 in repair_ready_list, which could otherwise delete entries that were never checked.
  for _, entry in ipairs(redis.call('LRANGE', key, 0, 249)) do
    local task = load_record(string.sub(entry, 1, LENGTH.ID))
    if task and KEYS[1] .. 'ready:' .. task.queue .. ':' .. ready_list_of(task) == key then
      return task.queue, ready_list_of(task)
    end
  end
  return nil
end

-- Returns whether a ready list is in its queue's index, where claims look for lists. For a tenant's
-- list, the tenant must also be in the rotation; see tasks/lib/tenant_fairness.
local function is_indexed(queue, list)
  local fair_list, tenant = string.match(list, '^([^~]*~)(.*)$')
  if not tenant then return zset_has('ready-index:' .. queue, list) end
  return zset_has('ready-index:' .. queue, fair_list)
    and zset_has('fair:' .. queue .. ':' .. fair_list, tenant)
end

-- Returns whether "<queue>:<list>" is indexed. Names may contain colons, so every split is tried.
local function is_known_list(queue_and_list)
  local at = string.find(queue_and_list, ':', 1, true)
  while at do
    if is_indexed(string.sub(queue_and_list, 1, at - 1), string.sub(queue_and_list, at + 1)) then
      return true
    end
    at = string.find(queue_and_list, ':', at + 1, true)
  end
  return false
end

local function repair_ready_list(queue_and_list)
  local key = KEYS[1] .. 'ready:' .. queue_and_list
  local queue, list = owner_of_list(key)
  if not queue then
    local length = redis.call('LLEN', key)
    -- Never delete a list of more than 250 entries. owner_of_list checks only the first 250, so a
    -- later entry may belong to an existing task. Change both numbers together.
    if length == 0 or length > 250 or is_known_list(queue_and_list) then return end
    local what = 'a ready list of missing tasks'
    return report_problem(queue_and_list, nil, what, 'deleted', function()
      redis.call('UNLINK', key)
    end)
  end
  if is_indexed(queue, list) then return end
  local what = 'the index lacked its ready list ' .. list
  report_problem(queue, { queue = queue, name = '-' }, what, 'indexed', function()
    local fair_list, tenant = string.match(list, '^([^~]*~)(.*)$')
    if tenant then fairness.add_tenant(queue, fair_list, tenant) end
    update_ready_index(queue, fair_list or list)
    -- Send the most wake-ups that one call allows (MARKERS_MAX in wake_workers is 8), because the
    -- list may hold many tasks.
    wake_workers(queue, list, 8)
  end)
end

local function repair_queue(name)
  local key = KEYS[1] .. 'queue:' .. name
  if redis.call('EXISTS', key) == 0 or redis.call('SISMEMBER', KEYS[1] .. 'queues', name) == 1 then
    return
  end
  local what = 'a queue that was not listed'
  report_problem(name, { queue = name, name = '-' }, what, 'listed', function()
    redis.call('SADD', KEYS[1] .. 'queues', name)
  end)
end

return {
  repair_lease = repair_lease,
  repair_due = repair_due,
  repair_dead = repair_dead,
  repair_held_entry = repair_held_entry,
  repair_cancel = repair_cancel,
  repair_payload = repair_payload,
  repair_unique = repair_unique,
  repair_ready_list = repair_ready_list,
  repair_queue = repair_queue,
}
