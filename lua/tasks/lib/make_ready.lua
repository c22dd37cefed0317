--[[
tasks/lib/make_ready: makes one task ready again, after a delay, a retry, a release or a requeue.

Its entry carries the moment, so that its age counts from now and not from its creation. At the head
of its list it keeps its age instead, because it was there before.
]]
--- @include tasks/lib/record
--- @include tasks/lib/ready_lists
--- @include lib/clock
--- @include tasks/lib/queue
--- @include tasks/lib/tenant_fairness
-- Returns a time in base32hex, as ids and the entries of ready lists have it.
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

-- Returns the ready list of a task within its queue: priority, route and tenant.
local function ready_list_of(task)
  if task.options == '' then return '2' .. task.name end
  local requirement = option(task, OPTION.REQUIREMENT)
  local tenant = option(task, OPTION.TENANT)
  return (option(task, OPTION.PRIORITY) or '2')
    .. task.name
    .. (requirement and '@' .. requirement or '')
    .. (tenant and '~' .. tenant or '')
end

-- Returns what a waiting task counts against its queue's byte limit.
local function task_bytes(task)
  local stop = args_end(task)
  local size = stop - task.status_end
  if stop == task.args_start and string.sub(task.text, stop, stop) == '@' then
    size = size - 1 + (tonumber(redis.pcall('STRLEN', KEYS[1] .. 'p:' .. task.id)) or 0)
  end
  return size
end

-- Adds a task to its ready list and to the counters. One that continues a run goes `at_head`.
local function make_ready(task, at_head)
  local list = ready_list_of(task)
  push_ready(task.queue, list, { at_head and task.id or task.id .. encode_ms(now) }, at_head)
  if at_head and option(task, OPTION.TENANT) then get_fairness().return_turn(task.queue, list) end
  change_counter(task.queue, 'ready', 1)
  change_counter(task.queue, 'bytes', task_bytes(task))
end
