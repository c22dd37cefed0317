--[[
tasks/lib/make_ready: makes one task ready again, after a delay, a retry, a release or a requeue.

The new ready list entry includes the current time, so the task's age counts from now and not from
its creation. A task that is returned to the head of its list keeps its original age instead.
]]
--- @import now from lib/clock
--- @import declare_task from catalog/lib/declare_task
--- @import push_ready from tasks/lib/push_ready
--- @import change_counter from tasks/lib/queue
--- @import args_end, has_flag, option from tasks/lib/record
--- @import tasks/lib/tenant_fairness as fairness

-- Encodes a time in base32hex, the format used in IDs and ready list entries.
local function encode_ms(ms)
  local DIGITS = '0123456789abcdefghijklmnopqrstuv'
  local text = ''
  for _ = 1, 9 do
    local digit = ms % 32
    text = string.sub(DIGITS, digit + 1, digit + 1) .. text
    ms = (ms - digit) / 32
  end
  return text
end

-- Returns the name of a task's ready list: <priority><task name>[@<requirement>][~<tenant>].
local function ready_list_of(task)
  local is_left_to_workers = has_flag(task, FLAG.LEFT_TO_WORKERS)
  if task.options == '' and not is_left_to_workers then return '2' .. task.name end
  local requirement = option(task, OPTION.REQUIREMENT)
  -- Keep outside agents from claiming the task, by requiring the capability ":worker". Every worker
  -- has this capability, but an outside agent cannot declare it, because the name is invalid.
  if is_left_to_workers then requirement = (requirement or '') .. '+:worker' end
  local tenant = option(task, OPTION.TENANT)
  return (option(task, OPTION.PRIORITY) or '2')
    .. task.name
    .. (requirement and '@' .. requirement or '')
    .. (tenant and '~' .. tenant or '')
end

-- Returns the bytes that a task counts against its queue's max_bytes: its spec and arguments.
local function task_bytes(task)
  local stop = args_end(task)
  local size = stop - task.status_end
  if stop == task.args_start and string.sub(task.text, stop, stop) == '@' then
    size = size - 1 + (tonumber(redis.pcall('STRLEN', KEYS[1] .. 'p:' .. task.id)) or 0)
  end
  return size
end

-- Caches, by task name, whether this shard stores a worker's declared options.
local is_declared = {}

-- Applies options that a worker declared only after the task was enqueued, and writes the record.
-- The task must be ready, scheduled or waiting. Returns whether the task changed.
--
-- The task's queue may change. If the old queue's counters include the task, pass `is_in_counters`
-- to have them corrected. If the task is in a ready list, the caller must move it.
local function apply_declaration(stored, is_in_counters)
  if not string.find(stored.options, ' ' .. OPTION.UNDECLARED .. '=', 1, true) then return false end
  -- Find the task name whose declared options apply. This is normally the task's own name. A flow's
  -- map node, which creates a task for each item of a list, uses the name of the tasks that it
  -- creates.
  local followed = string.match(option(stored, OPTION.MAPPED_ROUTE) or stored.name, '^[^@]*')
  if is_declared[followed] == nil then
    is_declared[followed] = redis.call('EXISTS', KEYS[1] .. 'declaration:' .. followed) == 1
  end
  if not is_declared[followed] then return false end
  return declare_task(stored, followed, is_in_counters)
end

-- Adds a task to its ready list and to the counters. Pass `at_head` for a task that resumes. The
-- caller sets the state and writes the record. If the optional callback hold_back(task) returns
-- true, the task waits for a limit instead of entering the list.
local function make_ready(task, at_head, hold_back)
  apply_declaration(task)
  local list = ready_list_of(task)
  if not (hold_back and hold_back(task)) then
    push_ready(task.queue, list, { at_head and task.id or task.id .. encode_ms(now) }, at_head)
  end
  if at_head and option(task, OPTION.TENANT) then fairness.return_turn(task.queue, list) end
  change_counter(task.queue, 'ready', 1)
  change_counter(task.queue, 'bytes', task_bytes(task))
end

return {
  encode_ms = encode_ms,
  ready_list_of = ready_list_of,
  task_bytes = task_bytes,
  apply_declaration = apply_declaration,
  make_ready = make_ready,
}
