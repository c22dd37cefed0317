--[[
tasks/lib/repair_limits: repairs the sets in which limiters track their tasks.

A limiter tracks which tasks hold its permits and which tasks wait for it. An ordered limiter also
tracks the order of its tasks.

Each function checks one limiter or one task. Only the first 250 members of a set are checked.
]]
--- @import limits/lib/limit_state as limits
--- @import give_late_place, has_place, ordered_key_of from limits/lib/ordered_keys
--- @import limits/lib/shared_limits as shared
--- @import ready_ms_of from tasks/lib/ready_lists
--- @import has_ended, has_flag, load_record, option from tasks/lib/record
--- @import report_problem, zset_has from tasks/lib/repair

local LIMIT_ENTRIES_MAX = 250

-- Frees the permits of tasks that are neither running nor awaiting a restart after a crash.
local function repair_limit_permits(limiter)
  local holders = redis.call('ZRANGE', KEYS[1] .. 'permits:' .. limiter, 0, LIMIT_ENTRIES_MAX - 1)
  for _, id in ipairs(holders) do
    local task = load_record(id)
    local has_permit = not task
      and zset_has('due', DUE.PERMIT_CHECK .. id)
      and shared.load_permit(id)
    local is_active = task and (task.state == STATE.RUNNING or task.state == STATE.READY)
    local holds_permits = is_active and has_flag(task, FLAG.HOLDS_PERMITS)
    if not has_permit and not holds_permits then
      local what = 'it held a permit of limit ' .. limiter .. ' without running'
      report_problem(id, task, what, 'freed', function()
        redis.call('ZREM', KEYS[1] .. 'permits:' .. limiter, id)
        limits.wake(limiter)
      end)
    end
  end
end

-- Repairs the bookkeeping for a task that holds permits. If none of the task's limiters lists it as
-- a holder, adds it to those that restrict concurrency. If the task is waiting to restart, also
-- makes sure that its permits will expire.
local function repair_permit_holder(task)
  if not has_flag(task, FLAG.HOLDS_PERMITS) then return end
  if task.state == STATE.READY and not zset_has('due', DUE.KEPT_PERMITS .. task.id) then
    report_problem(task.id, task, 'its reserved permits had no expiry', 'expiry set', function()
      limits.keep_for_a_minute(task)
    end)
  end
  local is_known = false
  for _, limiter in ipairs(limits.limiters_of(task)) do
    is_known = is_known or zset_has('permits:' .. limiter, task.id)
  end
  if is_known then return end
  for _, limiter in ipairs(limits.limiters_of(task)) do
    local limit = limits.get(limiter)
    if limit and not limit.is_remote and limit.concurrency > 0 then
      local what = 'limit ' .. limiter .. ' did not count its permit'
      report_problem(task.id, task, what, 'counted', function()
        redis.call('ZADD', KEYS[1] .. 'permits:' .. limiter, ready_ms_of(task.id), task.id)
      end)
    end
  end
end

-- Removes ended and missing tasks from an ordered limiter, where they would block the later tasks
-- forever.
local function repair_limit_order(limiter)
  local key = KEYS[1] .. 'limit-order:' .. limiter
  for _, id in ipairs(redis.call('ZRANGE', key, 0, LIMIT_ENTRIES_MAX - 1)) do
    local task = load_record(id)
    if not task or has_ended(task) then
      local what = 'it had a place in ordered key ' .. limiter .. ' after its end'
      report_problem(id, task, what, 'removed', function()
        redis.call('ZREM', key, id)
        limits.wake(limiter)
      end)
    end
  end
end

-- An ordered limiter lists its unfinished tasks in the order in which they must run; see
-- limits/lib/ordered_keys. If `task` is missing from that list, this inserts the task by its
-- creation time.
local function repair_place(task)
  if not option(task, OPTION.LIMITS) then return end
  local limiter, refusal = ordered_key_of(task)
  if not limiter or refusal or has_place(task, limiter) then return end
  local what = 'it had no place in ordered key ' .. limiter
  report_problem(task.id, task, what, 'placed by its age', function()
    give_late_place(task, limiter)
    limits.wake(limiter)
  end)
end

-- Checks one entry in a limiter's set of waiting tasks. Every task there should have the state
-- READY. Returns the task if it does, and otherwise removes the entry.
local function repair_waiting_task(limiter, entry)
  local id = string.sub(entry, 1, LENGTH.ID)
  local task = load_record(id)
  if task and task.state == STATE.READY then return task end
  local what = 'limit ' .. limiter .. ' listed it, but it is not ready'
  report_problem(id, task, what, 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'limit-waiting:' .. limiter, entry)
  end)
end

-- Makes sure that the tasks waiting for a limiter will be woken, either when another task ends or
-- by a DUE.LIMIT_ROOM timer.
local function repair_limit_waiting(limiter)
  local first = nil
  local key = KEYS[1] .. 'limit-waiting:' .. limiter
  for _, entry in ipairs(redis.call('ZRANGE', key, 0, LIMIT_ENTRIES_MAX - 1)) do
    local task = repair_waiting_task(limiter, entry)
    first = first or task
  end
  if not first then return end
  if redis.call('SISMEMBER', KEYS[1] .. 'limits-with-waiting', limiter) == 0 then
    report_problem(limiter, nil, 'a limit with waiting tasks was not indexed', 'indexed', function()
      redis.call('SADD', KEYS[1] .. 'limits-with-waiting', limiter)
    end)
  end
  local room, later = limits.free_places(limiter, first)
  if room == 0 and later >= limits.FOREVER or zset_has('due', DUE.LIMIT_ROOM .. limiter) then
    return
  end
  local what = 'tasks waiting for this limit had no wake-up time'
  report_problem(limiter, nil, what, 'woken', function()
    limits.wake(limiter)
  end)
end

return {
  repair_limit_permits = repair_limit_permits,
  repair_permit_holder = repair_permit_holder,
  repair_limit_order = repair_limit_order,
  repair_place = repair_place,
  repair_limit_waiting = repair_limit_waiting,
}
