--[[
catalog/lib/declare_task: gives a stored task the options that were declared after its creation.

A task can be enqueued before any worker has published its options, such as its timeout, to the
catalog. This module adds those options later.

Call it through apply_declaration in tasks/lib/make_ready. The state and version of the task stay as
they are. Declared timeouts start now, so applying a declaration never times out a task.
]]
--- @import now from lib/clock
--- @import add_event from lib/event
--- @import declared_spec, read_declarations from catalog/lib/declared_spec
--- @import give_late_place, ordered_key_of from limits/lib/ordered_keys
--- @import task_bytes from tasks/lib/make_ready
--- @import change_counter from tasks/lib/queue
--- @import has_any_flag, option, remove_flag, save_record from tasks/lib/record
--- @import replace_spec, spec_of from tasks/lib/replace_spec

local declarations_by_name = {}

-- Updates a queue's counters for a task. Pass a `sign` of 1 to add the task, or -1 to remove it.
local function count_in_queue(task, sign)
  if task.state == STATE.WAITING then
    change_counter(task.queue, 'waiting', sign)
    return change_counter(task.queue, 'waiting_bytes', sign * task_bytes(task))
  end
  change_counter(task.queue, task.state == STATE.READY and 'ready' or 'scheduled', sign)
  change_counter(task.queue, 'bytes', sign * task_bytes(task))
end

-- Schedules a task's total timeout and queue timeout, unless they are already scheduled.
local function start_timeouts(task)
  local key = KEYS[1] .. 'due'
  local total_ms = option(task, OPTION.TOTAL_TIMEOUT)
  if total_ms then redis.call('ZADD', key, 'NX', now + total_ms, DUE.TOTAL_TIMEOUT .. task.id) end
  local expires_ms = option(task, OPTION.QUEUE_TIMEOUT)
  if not expires_ms or task.state == STATE.WAITING or task.attempt > 0 then return end
  local ready_ms = math.max(now, tonumber(redis.call('ZSCORE', key, task.id) or 0))
  redis.call('ZADD', key, 'NX', ready_ms + expires_ms, DUE.QUEUE_TIMEOUT .. task.id)
end

-- If a task's newly declared options include an ordered limit, adds the task to that limiter's
-- order (see limits/lib/ordered_keys). If the task may not use the limit, does nothing, and the
-- error is reported when the task is claimed.
local function take_declared_place(declared)
  local ordered_key, refusal = ordered_key_of(declared)
  if ordered_key and not refusal then give_late_place(declared, ordered_key) end
end

-- Gives a task with OPTION.UNDECLARED the options that workers have declared for the task name
-- `name`. Returns whether the task changed. `is_counted` says whether the queue's counters already
-- include the task.
local function declare_task(task, name, is_counted)
  -- Do not change a task that has stored steps or holds permits, because the steps and permits
  -- depend on its current options.
  if has_any_flag(task, FLAG.HAS_JOURNAL .. FLAG.HOLDS_PERMITS .. FLAG.CLEANS_UP) then
    return false
  end
  local declarations = declarations_by_name[name] or read_declarations(name)
  declarations_by_name[name] = declarations
  local spec = declared_spec(spec_of(task), declarations)
  if not spec then return false end

  if is_counted then count_in_queue(task, -1) end
  replace_spec(task, spec)
  remove_flag(task, FLAG.PAID_LIMITS) -- The newly declared limits have not been charged yet.
  save_record(task)
  if is_counted then count_in_queue(task, 1) end
  if option(task, OPTION.LIMITS) then take_declared_place(task) end

  redis.pcall('SADD', KEYS[1] .. 'queues', task.queue)
  start_timeouts(task)
  add_event(task.id, 'declared', task)
  return true
end

return { declare_task = declare_task }
