--[[
catalog/lib/take_declared_key: applies a unique key and delay to a task after its enqueue.

This applies to a task that was enqueued before any worker had declared its options. Such a task is
marked with OPTION.PARTLY_DECLARED. The unique key may depend on the arguments, so the first worker
to claim the task computes the key and sends OUTCOME.SET_UNIQUE. The task is then treated as newly
enqueued. If it turns out to be a duplicate, it is cancelled. It cannot just be dropped, because the
client already has a handle for it.

A task that gets the key moves to the back of its queue. If it ran at once, it could end and free
the key before the duplicates behind it were detected.
]]
--- @import now from lib/clock
--- @import drop_task, remove_from_backlog from tasks/lib/finalize_task
--- @import add_flag, has_any_flag, load_record, option, remove_flag from tasks/lib/record
--- @import get_option, replace_spec, spec_of, with_option from tasks/lib/replace_spec
--- @import tasks/lib/unique_keys as unique_keys
--- @import with_options from tasks/lib/with_options

local function cancel_duplicate(task, holder_id)
  local message = 'it was enqueued before a worker had declared its unique key, which task '
    .. holder_id
    .. ' holds'
  drop_task(task, STATE.CANCELLED, 'duplicate', message)
end

-- Acquires the unique key in `spec` for a task. Returns nil on success, or the key's current
-- holder.
local function take_key(task, spec)
  unique_keys.reset()
  local candidate = {
    stored_spec = spec,
    unique = get_option(spec, OPTION.UNIQUE),
    mode = get_option(spec, OPTION.UNIQUE_MODE) or '',
  }
  local holder, effect = unique_keys.find_holder(candidate, task.id)
  local is_later_call = holder and holder.id > task.id
  if effect == 'refuse' or is_later_call then return holder end
  if effect == 'replace' then
    local replaced = load_record(holder.id)
    remove_from_backlog(replaced)
    cancel_duplicate(replaced, task.id)
  end
  unique_keys.take(candidate, task.id, 0, holder)
  unique_keys.write()
  return nil
end

-- Marks a claimed task as never started, so that its queue timeout still applies and cancelling it
-- frees its unique key immediately.
local function undo_start(task, delay_ms)
  task.fence = '0'
  remove_flag(task, FLAG.BEGUN_BY_WORKER)
  local expires_ms = option(task, OPTION.QUEUE_TIMEOUT)
  if not expires_ms then return end
  redis.call('ZADD', KEYS[1] .. 'due', now + delay_ms + expires_ms, DUE.QUEUE_TIMEOUT .. task.id)
end

-- Gives a claimed task the unique key and delay that its worker has computed. `new_options` holds
-- "<OPTION>=<value>" fields. Returns the task's delay in milliseconds, or nil if it was cancelled
-- as a duplicate. The caller must release the task's permits first, and write the record
-- afterwards.
local function take_declared_key(task, new_options, delay_ms)
  local ASK_AGAIN_MS = 1000
  -- A task that is about to end must not displace the key's current holder.
  if has_any_flag(task, FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED) then return 0 end
  local spec = with_options(with_option(spec_of(task), OPTION.PARTLY_DECLARED, ''), new_options)
  local has_key = get_option(' ' .. new_options, OPTION.UNIQUE)
  local holder = has_key and take_key(task, spec)
  if holder and holder.is_leaving then return ASK_AGAIN_MS end
  -- Store the options even if the task is a duplicate, because a manual retry of it needs the
  -- unique key.
  replace_spec(task, spec)
  if not holder then
    undo_start(task, delay_ms)
    return delay_ms
  end
  task.attempt = math.max(0, task.attempt - 1)
  if get_option(spec, OPTION.UNIQUE_MODE) then add_flag(task, FLAG.SUPERSEDED) end
  cancel_duplicate(task, holder.id)
  return nil
end

return { take_declared_key = take_declared_key }
