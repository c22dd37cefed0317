--[[
tasks/lib/shed: makes room in a full queue by *shedding* less urgent tasks, which then fail.

See tasks/enqueue_shedding.
]]
--- @import limits/lib/limit_state as limits
--- @import drop_task, remove_from_backlog from tasks/lib/finalize_task
--- @import ready_list_of, task_bytes from tasks/lib/make_ready
--- @import change_counter, get_queue_settings from tasks/lib/queue
--- @import remove_from_ready_index, update_ready_index from tasks/lib/ready_index
--- @import load_record, parse_record from tasks/lib/record

-- How many more tasks this call may shed (drop from a full queue). Searching for tasks to shed also
-- subtracts small amounts, so this number limits the call's total work.
local sheds_left = 20
local shed_samples = {} -- Caches each queue's candidates for dropping; see read_sample.

local function shed(task, message)
  sheds_left = sheds_left - 1
  drop_task(task, STATE.FAILED, 'shed', message or 'pushed out of a full queue by more urgent work')
end

-- Returns the ready list from which to drop a task when the queue is full. This is normally `list`.
-- But a name that ends in "~" stands for one list per tenant, and then the longest of the first 100
-- tenants' lists is returned.
local function list_to_shed_from(queue, list)
  if string.sub(list, -1) ~= '~' then return list end
  local longest
  local most = -1
  local tenants = redis.call('ZRANGE', KEYS[1] .. 'fair:' .. queue .. ':' .. list, 0, 99)
  for _, tenant in ipairs(tenants) do
    local length = redis.call('LLEN', KEYS[1] .. 'ready:' .. queue .. ':' .. list .. tenant)
    if length > most then
      longest = list .. tenant
      most = length
    end
    sheds_left = sheds_left - 0.03
  end
  return longest
end

-- Collects candidates to drop from a full queue. Returns priority -> {lists, waiting}, where
-- `lists` holds names of ready lists, and `waiting` holds IDs of tasks that wait for a limit. The
-- last item of each array is tried first.
local function read_sample(queue)
  local FIRST = 50
  local LAST = 150
  local WAITING_MAX = 100
  local key = KEYS[1] .. 'ready-index:' .. queue
  local sample = {}
  local size = redis.call('ZCARD', key)
  for priority = 0, 3 do
    sample[tostring(priority)] = { lists = {}, waiting = {} }
  end
  for _, range in ipairs({ { 0, FIRST - 1 }, { math.max(FIRST, size - LAST), -1 } }) do
    for _, list in ipairs(redis.call('ZRANGE', key, unpack(range))) do
      local level = sample[string.sub(list, 1, 1)]
      if level then table.insert(level.lists, list) end
    end
  end
  local limiters = limits.any_set()
      and redis.pcall('SRANDMEMBER', KEYS[1] .. 'limits-with-waiting', WAITING_MAX)
    or {}
  for _, limiter in ipairs(limiters) do
    local per_limiter = math.floor(WAITING_MAX / #limiters)
    local newest = redis.pcall('ZRANGE', KEYS[1] .. 'limit-waiting:' .. limiter, -per_limiter, -1)

    for _, entry in ipairs(newest) do
      local task = load_record(string.sub(entry, 1, LENGTH.ID))
      local level = task
        and task.state == STATE.READY
        and task.queue == queue
        and sample[string.sub(ready_list_of(task), 1, 1)]
      if level then table.insert(level.waiting, task.id) end
      sheds_left = sheds_left - 0.1
    end
  end
  sample.is_partial = size > FIRST + LAST or #limiters > 0
  sheds_left = sheds_left - 0.5 - math.min(size, FIRST + LAST) / 100
  return sample
end

-- Tries to drop one task from a full queue. `level` holds the candidates of one priority, from
-- read_sample. Returns the bytes freed, or nil if the chosen candidate was no longer ready.
local function shed_last(queue, level)
  local id = table.remove(level.waiting)
  local list = not id and list_to_shed_from(queue, level.lists[#level.lists])
  local entry = id or list and redis.call('RPOP', KEYS[1] .. 'ready:' .. queue .. ':' .. list)
  if list and not entry then remove_from_ready_index(queue, list) end
  if not id and not update_ready_index(queue, level.lists[#level.lists]) then
    table.remove(level.lists)
  end
  local task = entry and load_record(string.sub(entry, 1, LENGTH.ID))
  sheds_left = sheds_left - 0.2
  if not task or task.state ~= STATE.READY then return nil end
  local size = task_bytes(task)
  if id then
    remove_from_backlog(task)
  else
    change_counter(queue, 'ready', -1)
    change_counter(queue, 'bytes', -size)
  end
  shed(task)
  return size
end

-- Drops one queued task whose priority is lower than that of the new tasks in `group`. Returns the
-- bytes freed, or false if there is no such task. Returns nil if the search must continue in
-- another script call.
local function shed_less_urgent(group)
  if sheds_left <= 0 then return nil end
  local sample = shed_samples[group.queue] or read_sample(group.queue)
  shed_samples[group.queue] = sample
  for priority = 3, tonumber(string.sub(group.list, 1, 1)) + 1, -1 do
    local level = sample[tostring(priority)]
    while level.waiting[1] or level.lists[1] do
      level.is_used = true
      local size = shed_last(group.queue, level)
      if size or sheds_left <= 0 then return size end
    end
    -- The sample has no tasks of this priority left, but the queue may have more. Leave them to the
    -- next call, which takes a new sample, instead of dropping more urgent tasks now.
    if level.is_used and sample.is_partial then return nil end
  end
  return false
end

-- Makes room for the new task `id` in a full queue, by shedding (dropping) less urgent tasks.
-- `left` is the queue's remaining capacity, {tasks, bytes}, or false if no other task may be shed.
--
-- Returns one of:
-- - nil: the new task now fits
-- - ENQUEUED.SHED: no room could be made, so the new task itself was shed
-- - ENQUEUED.NO_ROOM: making room takes another script call
local function shed_for_room(group, id, args, left, size)
  if sheds_left <= 0 then return ENQUEUED.NO_ROOM end
  local max_bytes = get_queue_settings(group.queue).max_bytes
  local can_ever_fit = max_bytes == 0 or size <= max_bytes
  while left and can_ever_fit do
    -- If the queue is already over its capacity, shed only enough to make up for the new task.
    left.tasks = math.max(0, left.tasks)
    left.bytes = math.max(0, left.bytes)
    if left.tasks >= 1 and left.bytes >= size then return nil end
    local freed_bytes = shed_less_urgent(group)
    if freed_bytes == nil then return ENQUEUED.NO_ROOM end
    if freed_bytes == false then break end
    left.tasks = left.tasks + 1
    left.bytes = left.bytes + freed_bytes
  end
  local task = parse_record(STATE.READY .. '1\n' .. group.stored_spec .. '\n' .. args)
  task.id = id
  if group.reply_to ~= '' then task.reply_to = group.reply_to end
  shed(task, 'the queue was full of work at least as urgent')
  return ENQUEUED.SHED
end

return { shed_less_urgent = shed_less_urgent, shed_for_room = shed_for_room }
