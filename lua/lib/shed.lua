--[[
lib/shed: makes room in a full queue by shedding less urgent tasks, see tasks/enqueue_shedding.
]]
-- Sheds the youngest task of a list; returns its bytes, or nil when the list was empty.
local function shed_from(queue, list)
  local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list
  for _ = 1, 1000 do
    local entry = redis.call('RPOP', key)
    if not entry then
      remove_from_ready_index(queue, list)
      return nil
    end
    local task = load_record(string.sub(entry, 1, 22))
    if task and task.state == 'q' then
      local size = task_bytes(task)
      change_counter(queue, 'ready', -1)
      change_counter(queue, 'bytes', -size)
      end_task(task, 'f', reason_json('shed', 'pushed out of a full queue by more urgent work'), 'shed')
      return size
    end
  end
  return nil
end

-- Of tenants the one with the most tasks loses some of them, among the first hundred.
local function list_to_shed_from(queue, list)
  if string.sub(list, -1) ~= '~' then return list end
  local longest, most = nil, -1
  for _, tenant in ipairs(redis.call('ZRANGE', KEYS[1] .. 'fair:' .. queue .. ':' .. list, 0, 99)) do
    local length = redis.call('LLEN', KEYS[1] .. 'ready:' .. queue .. ':' .. list .. tenant)
    if length > most then longest, most = list .. tenant, length end
  end
  return longest
end

-- Returns the least urgent task that waits for a limit, and its priority; nil when none is found.
local function least_urgent_waiting(queue)
  local SLOTS_MAX, LAST = 100, 10
  if not get_limits().any_set() then return nil, '' end
  local found, lowest = nil, ''
  local waiting_slots = redis.pcall('SRANDMEMBER', KEYS[1] .. 'limits-with-waiting', SLOTS_MAX)
  for _, slot in ipairs(waiting_slots) do
    for _, entry in ipairs(redis.pcall('ZREVRANGE', KEYS[1] .. 'limit-waiting:' .. slot, 0, LAST - 1)) do
      local task = load_record(string.sub(entry, 1, 22))
      local priority = task and task.state == 'q' and task.queue == queue
        and string.sub(ready_list_of(task), 1, 1) or ''
      if priority > lowest then found, lowest = task, priority end
    end
  end
  return found, lowest
end

local function shed_waiting(task)
  local size = task_bytes(task)
  remove_from_backlog(task)
  end_task(task, 'f', reason_json('shed', 'pushed out of a full queue by more urgent work'), 'shed')
  return size
end

local function shed_less_urgent(group)
  local urgency = string.sub(group.list, 1, 1)
  local waiting, priority = least_urgent_waiting(group.queue)
  if priority <= urgency then waiting = nil end
  local lists = redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. group.queue, 0, -1)
  table.sort(lists, function(a, b) return string.sub(a, 1, 1) > string.sub(b, 1, 1) end)
  for _, list in ipairs(lists) do
    if string.sub(list, 1, 1) <= urgency then break end
    if waiting and priority >= string.sub(list, 1, 1) then return shed_waiting(waiting) end
    local chosen = list_to_shed_from(group.queue, list)
    while chosen do
      local size = shed_from(group.queue, chosen)
      if size then return size end
      chosen = chosen ~= list and list_to_shed_from(group.queue, list)
    end
  end
  return waiting and shed_waiting(waiting)
end

-- Returns true when less urgent tasks were shed until this one fits; otherwise sheds this one and returns false.
local function shed_for_room(group, id, args, left, size)
  local max_bytes = get_queue_settings(group.queue).max_bytes
  local impossible = max_bytes > 0 and size > max_bytes
  while not impossible and (left.tasks < 1 or left.bytes < size) do
    local freed = shed_less_urgent(group)
    if freed then
      left.tasks, left.bytes = left.tasks + 1, left.bytes + freed
    else
      impossible = true
    end
  end
  if not impossible then return true end
  local task = parse_record('q1\n' .. group.spec .. '\n' .. args)
  task.id = id
  if group.mailbox ~= '' then task.mailbox = group.mailbox end
  end_task(task, 'f', reason_json('shed', 'the queue was full of work at least as urgent'), 'shed')
  return false
end
