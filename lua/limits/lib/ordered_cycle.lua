--[[
limits/lib/ordered_cycle: detects deadlocks between tasks under an ordered limit.

Under an ordered limit, a task cannot start until all earlier tasks with the same key have ended. So
a task that waits for a later task with its own key would wait forever.

tasks/lib/cycle cannot find this deadlock, because it follows edges, and the order is not stored as
edges. This search starts at the awaited tasks, and visits the tasks that they wait for in turn. It
stays on this shard, and gives up after a hundred tasks.
]]
--- @import spend_work from lib/work
--- @import ordered_key_of from limits/lib/ordered_keys
--- @import has_ended, has_flag, load_record, option from tasks/lib/record

-- Returns the IDs of the tasks that a task is waiting for. If it is waiting for its turn under an
-- ordered limit, also returns the limiter's name.
local function awaited_ids(task, get_wait)
  if task.state == STATE.SUSPENDED then return (get_wait(task) or {}).ids or {} end
  local ids = {}
  if task.state == STATE.WAITING then
    for id in string.gmatch(option(task, OPTION.DEPENDS_ON) or '', '[^,]+') do
      ids[#ids + 1] = id
    end
    return ids
  end
  local limiter = has_flag(task, FLAG.HAS_PLACE) and ordered_key_of(task)
  if not limiter then return ids end
  return redis.pcall('ZRANGE', KEYS[1] .. 'limit-order:' .. limiter, 0, 0), limiter
end

-- Checks whether `waiter` would deadlock on an ordered limit if it waited for the tasks `others`.
-- If so, returns a chain of task IDs in which each task waits for the next, from one of `others` to
-- `waiter`. The chain's field `ordered_key` names the ordered limiter. Returns nil if no chain is
-- found. `get_wait` is waits.get of tasks/lib/suspend.
local function find_path_through_keys(waiter, others, get_wait)
  local TASKS_MAX = 100
  -- A breadth-first search. Each node has a task, the previous node, and any ordered key on the
  -- path.
  local queue = {}
  local seen = {}
  for _, other in ipairs(others) do
    seen[other.id] = true
    if not other.is_remote then queue[#queue + 1] = { task = other } end
  end

  local function path_to_waiter(step, limiter)
    local path = { waiter.id, ordered_key = limiter }
    while step do
      table.insert(path, 1, step.task.id)
      step = step.previous
    end
    return path
  end

  local loads_left = TASKS_MAX
  for _, step in ipairs(queue) do
    local ids, limiter = awaited_ids(step.task, get_wait)
    limiter = limiter or step.limiter
    spend_work(2)
    for _, id in ipairs(ids) do
      if id == waiter.id and limiter then return path_to_waiter(step, limiter) end
      if not seen[id] and loads_left > 0 then
        seen[id] = true
        loads_left = loads_left - 1
        local task = load_record(id)
        if task and not has_ended(task) then
          queue[#queue + 1] = { task = task, previous = step, limiter = limiter }
        end
      end
    end
  end
  return nil
end

return { find_path_through_keys = find_path_through_keys }
