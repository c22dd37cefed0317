--[[
tasks/lib/release_unique_key: frees the unique key of a task that ends.

See tasks/lib/unique_keys and tasks/lib/supersede. This is a part of tasks/lib/finalize_task.
]]
--- @import limits/lib/limit_state as limits
--- @import result_ttl_ms from tasks/lib/expiring_record
--- @import add_flag, has_flag, option from tasks/lib/record
--- @import supersede_last_call from tasks/lib/supersede

-- Wakes the newer task with the same unique key, if one was waiting for `task` to end
-- (UNIQUE_MODE.KEEP_LAST).
local function release_later_call(task, digest)
  local key = KEYS[1] .. 'earlier-call:' .. digest
  if redis.pcall('GET', key) ~= task.id then return end
  redis.call('DEL', key)
  limits.wake('once:' .. digest)
end

local function remember_last_call(task, digest, was_holder)
  local key = KEYS[1] .. 'last-call:' .. digest
  -- Detect a new task that a full queue dropped during its enqueue. Such a task never got the key,
  -- and has version 2 because ending was its only change of state.
  local was_shed_as_it_came = not was_holder and task.version == 2
  if was_shed_as_it_came then supersede_last_call(digest) end
  -- If an older task with the same unique key were requeued, it would run after its replacement. So
  -- remember this task as the key's latest task. If an ID is already stored, it belongs to a newer
  -- task, because older IDs were cleared when this task was enqueued. In that case, flag this task
  -- so that it cannot be requeued.
  if not redis.call('SET', key, task.id, 'NX') then return add_flag(task, FLAG.SUPERSEDED) end
  if task.state ~= STATE.FAILED then -- A dead letter never expires, so its key gets no TTL.
    redis.call('PEXPIRE', key, string.format('%d', result_ttl_ms(task, task.text)))
  end
end

-- Returns whether an ended task keeps its unique key for the rest of OPTION.UNIQUE_FOR. A task that
-- was cancelled before it started gives up the key, since it did no work that could be duplicated.
local function keeps_key(task, key)
  local has_started = task.fence ~= '0' or task.attempt > 0 or has_flag(task, FLAG.BEGUN_BY_WORKER)
  if task.state == STATE.CANCELLED and not has_started then return false end
  return option(task, OPTION.UNIQUE_FOR) and redis.call('PTTL', key) > 0
end

-- Frees an ended task's unique key. The task must be in its final state, and the caller must write
-- the record.
local function release_unique_key(task, digest)
  if has_flag(task, FLAG.SUPERSEDED) then return release_later_call(task, digest) end
  local key = KEYS[1] .. 'unique:' .. digest
  local is_holder = redis.pcall('GET', key) == task.id
  local is_held_for_a_time = keeps_key(task, key)
  if is_holder and not is_held_for_a_time then redis.call('DEL', key) end
  if not option(task, OPTION.UNIQUE_MODE) then return end
  local HOUR_MS = '3600000'
  redis.call('PEXPIRE', KEYS[1] .. 'newest-call:' .. digest, HOUR_MS)
  local last_call_key = KEYS[1] .. 'last-call:' .. digest
  if redis.pcall('GET', last_call_key) == task.id then redis.call('DEL', last_call_key) end
  -- A failed or cancelled task can be requeued. A succeeded task can run again only by being
  -- rewound to an earlier step, which requires a journal.
  local may_run_again = task.state ~= STATE.SUCCEEDED or has_flag(task, FLAG.HAS_JOURNAL)
  if may_run_again then remember_last_call(task, digest, is_holder) end
end

return { release_unique_key = release_unique_key }
