--[[
tasks/lib/replace_task: updates an existing task from a newer enqueue with the same unique key.

The task gets the new arguments and options. It keeps its ID, so anything that waits for it keeps
waiting. Its attempts, crashes, spending and timeouts are reset. It keeps its position in the queue,
unless its queue, priority, requirement or limits change.

The start time changes only if the new enqueue has a different OPTION.DELAY. A steady stream of
enqueues would otherwise postpone the task forever. UNIQUE_MODE.DEBOUNCE does restart the delay, but
never past the unique key's expiry.
]]
--- @import now from lib/clock
--- @import add_event from lib/event
--- @import adopt_blob from blobs/lib/adopt
--- @import join_job, leave_job from jobs/lib/members
--- @import limits/lib/limit_state as limits
--- @import ordered_key_of from limits/lib/ordered_keys
--- @import limits/lib/ordered_waiting as order
--- @import keep_budgets from tasks/lib/keep_budgets
--- @import make_ready, ready_list_of, task_bytes from tasks/lib/make_ready
--- @import change_counter from tasks/lib/queue
--- @import remove_from_ready_index, update_ready_index from tasks/lib/ready_index
--- @import wake_workers from tasks/lib/ready_lists
--- @import format_record, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import remove_flag from tasks/lib/record
--- @import replace_arguments from tasks/lib/replace_arguments
--- @import get_option, replace_spec, with_option from tasks/lib/replace_spec
--- @import restart_timers from tasks/lib/restart_timers

-- Returns the new spec line (queue, name and options) for the replaced task `old`. If `old` was
-- spawned and the new enqueue does not come from the same parent, the task is detached from that
-- parent. If it stayed attached, cancelling or rewinding the parent would discard another caller's
-- work.
local function merge_spec(old, spec)
  local parent = option(old, OPTION.SPAWNED_BY)
  if get_option(spec, OPTION.SPAWNED_BY) ~= parent then
    spec = with_option(spec, OPTION.SPAWNED_BY, '')
    if parent then
      redis.call('ZADD', KEYS[1] .. 'needed-by:' .. old.id, 'XX', NEEDED_AS.OTHER, parent)
    end
  end
  local digest = get_option(old.options, OPTION.CONTENT_DIGEST) or ''
  return with_option(spec, OPTION.CONTENT_DIGEST, digest)
end

-- Resets the attempts, crashes and spending that the task accumulated before its arguments were
-- replaced.
local function reset_usage(task)
  task.attempt = 0
  task.crashes = 0
  redis.call('UNLINK', KEYS[1] .. 'budget:' .. task.id)
  remove_flag(task, '[' .. FLAG.HAS_BUDGET .. FLAG.REPORTED_SPENDING .. ']')
end

-- Updates the unique key's TTL to match the new OPTION.UNIQUE_FOR. That period still starts at the
-- first enqueue. Returns the remaining milliseconds, or nil if the key is now held until the task
-- ends.
local function update_key_lifetime(old, task)
  local key = KEYS[1] .. 'unique:' .. option(task, OPTION.UNIQUE)
  local new_ms = tonumber(option(task, OPTION.UNIQUE_FOR))
  if not new_ms then
    redis.call('PERSIST', key)
    return nil
  end
  local left_ms = redis.call('PTTL', key)
  local passed_ms = left_ms > 0 and (tonumber(option(old, OPTION.UNIQUE_FOR)) or 0) - left_ms or 0
  local new_left_ms = math.max(1, new_ms - math.max(0, passed_ms))
  if new_left_ms ~= left_ms then redis.call('PEXPIRE', key, string.format('%d', new_left_ms)) end
  return new_left_ms
end

-- Returns the milliseconds until the task may start.
local function choose_delay(old, task, candidate, key_left_ms)
  local is_debounced = candidate.mode == UNIQUE_MODE.DEBOUNCE
  local is_scheduled = old.state == STATE.SCHEDULED
  local has_other_delay = option(old, OPTION.DELAY) ~= option(task, OPTION.DELAY)
  if is_debounced and (is_scheduled or has_other_delay) then
    return math.min(candidate.delay_ms, key_left_ms or math.huge)
  end
  if has_other_delay then return candidate.delay_ms end
  local due_ms = is_scheduled and tonumber(redis.call('ZSCORE', KEYS[1] .. 'due', old.id))
  return math.max(0, (due_ms or now) - now)
end

-- Returns a string that is equal for tasks with the same queue, ready list and limits.
local function place_of(task)
  local named = (option(task, OPTION.LIMITS) or '') .. (option(task, OPTION.LIMIT_TEMPLATES) or '')
  return task.queue .. ' ' .. ready_list_of(task) .. ' ' .. named
end

-- Removes a ready task from its ready list and limiters, so that workers cannot claim it there.
local function leave_ready_list(task)
  limits.remove_waiting(task)
  local list = ready_list_of(task)
  local key = KEYS[1] .. 'ready:' .. task.queue .. ':' .. list
  for _, entry in ipairs({ limits.entries_of(task) }) do
    if redis.call('LREM', key, -1, entry) == 1 then break end
  end
  if redis.call('EXISTS', key) == 0 then return remove_from_ready_index(task.queue, list) end
  update_ready_index(task.queue, string.match(list, '^[^~]*~?'))
end

-- Releases the permits that the task held under its old options. If the new options name a
-- different ordered limiter (one that runs its tasks in order), also moves the task to that
-- limiter.
local function change_limits(old, task, ordered_key)
  limits.release(old)
  local keeps_key = ordered_key_of(old) == ordered_key
  if not keeps_key then order.leave(old) end
  task.flags = old.flags
  if not keeps_key and ordered_key then order.append(task, ordered_key) end
end

local function count_in_backlog(task, sign, bytes)
  change_counter(task.queue, task.state == STATE.READY and 'ready' or 'scheduled', sign)
  change_counter(task.queue, 'bytes', sign * bytes)
end

-- Replaces the arguments and options of the existing task `id`. `candidate` describes the new
-- enqueue, as parsed by read_groups in tasks/lib/create_tasks.
local function replace_task(id, candidate, args)
  local old, task = load_record(id), load_record(id)
  if not old then return end
  local old_bytes = task_bytes(old)
  replace_spec(task, merge_spec(old, candidate.stored_spec))
  adopt_blob(id, args)
  task.version = task.version + 1
  replace_arguments(task, args)
  -- If the task has ended, store the new arguments but leave it ended. This happens only if the
  -- same call has just dropped the task from a full queue, to make room for a more urgent task; see
  -- tasks/lib/shed.
  if has_ended(old) then
    local outcome = cjson.encode({ type = 'shed', reason = 'shed', message = 'its queue was full' })
    return redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task, outcome))
  end

  local delay_ms = choose_delay(old, task, candidate, update_key_lifetime(old, task))
  task.state = delay_ms > 0 and STATE.SCHEDULED or STATE.READY
  local moves = task.state ~= old.state or place_of(task) ~= place_of(old)
  if moves then
    if old.state == STATE.READY then leave_ready_list(old) end
    change_limits(old, task, candidate.ordered_key)
    task.since = now
    redis.pcall('SADD', KEYS[1] .. 'queues', task.queue)
  end
  reset_usage(task)
  redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task))
  restart_timers(task, delay_ms)

  count_in_backlog(old, -1, old_bytes)
  if moves and task.state == STATE.READY then
    make_ready(task, false, has_flag(task, FLAG.HAS_PLACE) and order.hold_back)
    -- Wake a worker explicitly. Some idle workers watch the event stream, but a "replaced" event
    -- does not wake them.
    wake_workers(task.queue, ready_list_of(task), 1)
  else
    count_in_backlog(task, 1, task_bytes(task))
  end
  add_event(id, 'replaced', task)
  keep_budgets(candidate.stored_spec, { id })
  leave_job(old)
  join_job(candidate.stored_spec, { id })
end

return { replace_task = replace_task }
