--[[
tasks/lib/cycle: detects cycles of tasks that would wait for each other forever.

Edges lead from a task to the tasks that wait for it. They are stored in its OPTION.EDGES, in LIST
children:<id>, and in its OPTION.FALLBACK. Only waiting and suspended tasks can be part of a cycle,
so the breadth-first search follows only those tasks.

A search runs when a handler begins to wait for other tasks. If it exceeds the budget of lib/work,
the task is suspended anyway. The timer DUE.CYCLE_SEARCH then restarts it as a "long search", which
spans several calls.

In the keys of a long search, <origin> is the task whose wait is being checked, and <from> is the
task at which the search starts on this shard. HASH cycle-search:<from><origin> maps each visited
task to the task that it waits for. LIST cycle-search:<from><origin>:next holds the tasks whose
children have not been visited yet.
]]
--- @import now_text from lib/clock
--- @import spend_work, work_left from lib/work
--- @import has_flag, option, parse_record from tasks/lib/record

local CYCLE_TASKS_MAX = 50000
local WORK_PER_EDGE = WORK.PER_TRANSITION / 6

-- Calls each(child, is_remote) for the tasks that wait for task `id`. Reads at most `room` entries
-- of the children list, from the offset `skipped`, and returns how many entries it read.
local function each_child(id, text, each, skipped, room)
  local task = skipped == 0 and text and parse_record(text)
  for child in string.gmatch(task and option(task, OPTION.EDGES) or '', '([^,]+)') do
    each(string.sub(child, 1, LENGTH.ID))
  end
  local fallback = task and option(task, OPTION.FALLBACK)
  if fallback then each(fallback) end
  local edges = redis.call('LRANGE', KEYS[1] .. 'children:' .. id, skipped, skipped + room - 1)
  for _, edge in ipairs(edges) do
    -- An edge is encoded as the child's ID and two letters. The next character tells whether the
    -- child is on another shard.
    local mark = string.sub(edge, LENGTH.ID + 3, LENGTH.ID + 3)
    each(string.sub(edge, 1, LENGTH.ID), mark == EDGE_MARK.REMOTE)
  end
  return #edges
end

local function load_texts(ids)
  local texts = {}
  for first = 1, #ids, 1000 do
    local keys = {}
    for at = first, math.min(first + 999, #ids) do
      keys[#keys + 1] = KEYS[1] .. 't:' .. ids[at]
    end
    for at, text in ipairs(redis.call('MGET', unpack(keys))) do
      texts[first + at - 1] = text
    end
  end
  return texts
end

-- Returns whether each of the first `links` tasks of a path still waits for the next task. Stored
-- edges do not prove that: a wait may have ended during the search, or an edge may date from before
-- its parent was requeued.
local function is_current(path, links)
  local texts = load_texts(path)
  spend_work(#path * WORK_PER_EDGE)
  for at = 1, links do
    local state = string.sub(texts[at] or '', 1, 1)
    local parent_id = path[at + 1]
    if state == STATE.SUSPENDED then
      local wait = redis.call('HGET', KEYS[1] .. 'checkpoint:' .. path[at], 'wait')
      if not wait or not string.find(wait, parent_id, 1, true) then return false end
    elseif state == STATE.WAITING then
      local parent = texts[at + 1] and parse_record(texts[at + 1])
      local was_told = parent
        and has_flag(parent, FLAG.END_PROPAGATED)
        and not has_flag(parent, FLAG.RETRY_PROPAGATES)
      if was_told and redis.call('HEXISTS', KEYS[1] .. 'edge-progress', parent_id) == 0 then
        return false
      end
    else
      return false
    end
  end
  return true
end

-- Returns whether a raw record, which may be missing, belongs to a waiting or suspended task.
local function is_blocked(text)
  return text and string.find(text, '^[' .. STATE.WAITING .. STATE.SUSPENDED .. ']')
end

-- Checks whether a task in the set `targets` waits for the task `from`, directly or indirectly. If
-- so, returns the chain of task IDs from that task to `from`. Otherwise returns nil. The search
-- gives up after CYCLE_TASKS_MAX tasks, and leaves larger cycles to the supervisor's detector of
-- stuck flows.
--
-- The callback `on_remote` continues the search outside this call:
-- - on_remote(child, path) is called for each child on another shard. `path` is the chain from the
--   child's parent to `from`.
-- - on_remote(nil, {from}) is called if the work budget runs out, to schedule a longer search.
local function find_path(from, targets, on_remote)
  local came_from = { [from] = '' }
  local frontier = { from }
  local tasks_seen = 0
  local found_path = nil
  local function extend(path, at)
    while at ~= '' do
      path[#path + 1] = at
      at = came_from[at]
    end
    return path
  end
  -- How many more edges the search may follow.
  local room = math.ceil(math.max(work_left(), 4 * WORK.PER_TRANSITION) / WORK_PER_EDGE / 2)
  while #frontier > 0 and tasks_seen < CYCLE_TASKS_MAX do
    local next_frontier = {}
    tasks_seen = tasks_seen + #frontier
    for at, text in ipairs(load_texts(frontier)) do
      local function visit(child, is_remote)
        room = room - 1
        spend_work(WORK_PER_EDGE)
        if is_remote then return on_remote(child, extend({}, frontier[at])) end
        local path = targets[child] and not found_path and extend({ child }, frontier[at])
        if path and is_current(path, #path - 1) then found_path = path end
        if came_from[child] then return end
        came_from[child] = frontier[at]
        next_frontier[#next_frontier + 1] = child
      end
      if frontier[at] == from or is_blocked(text) then
        each_child(frontier[at], text, visit, 0, room)
      end
      if found_path then return found_path end
      if room <= 0 then return on_remote(nil, { from }) end
    end
    frontier = next_frontier
  end
  return nil
end

-- Schedules a cycle search that starts at the task `from` and spans several calls. `behind` lists
-- the task IDs that the search has already passed, each preceded by a space. `search` identifies
-- the search across shards.
local function begin_long_search(from, behind, search)
  local name = from .. (behind == '' and from or string.sub(behind, -LENGTH.ID))
  local key = KEYS[1] .. 'cycle-search:' .. name
  redis.call('UNLINK', key, key .. ':next')
  redis.call('HSET', key, from, '', 'behind', behind, 'search', search, 'skipped', 0)
  redis.call('RPUSH', key .. ':next', from)
  redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.CYCLE_SEARCH .. name)
end

-- Visits the next page of task `id`'s children, in a cycle search that spans several calls. Returns
-- the task IDs on a cycle, or nil.
local function search_children(search, id)
  local PATH_MAX = 200
  local key = search.key
  local cycle
  -- Returns the chain of task IDs from `id` back to the start of the search. A chain longer than
  -- PATH_MAX is cut short, but still ends with the starting task.
  local function path_back()
    local ids = {}
    local at = id
    while at and at ~= '' and #ids < PATH_MAX do
      ids[#ids + 1] = at
      at = redis.call('HGET', key, at)
    end
    spend_work(#ids * WORK_PER_EDGE)
    ids[#ids] = search.from
    return ids
  end
  local function visit(child, is_remote)
    spend_work(WORK_PER_EDGE)
    if is_remote then return search.send_probe(child, path_back()) end
    if child == search.origin and not cycle then
      local ids = path_back()
      if is_current({ child, unpack(ids) }, math.min(#ids, PATH_MAX - 1)) then cycle = ids end
    end
    if redis.call('HSETNX', key, child, id) == 1 then redis.call('RPUSH', key .. ':next', child) end
  end
  -- Unlike GET, MGET does not fail on a key of the wrong type.
  local text = redis.call('MGET', KEYS[1] .. 't:' .. id)[1]
  local room = math.ceil(work_left() / WORK_PER_EDGE / 2)
  local may_have_more = is_blocked(text)
    and each_child(id, text, visit, search.skipped, room) == room
  if may_have_more then
    search.skipped = search.skipped + room
  else
    search.skipped = 0
    redis.call('LPOP', key .. ':next')
  end
  spend_work(2 * WORK_PER_EDGE)
  return cycle
end

-- Continues a cycle search that spans several calls, when its timer DUE.CYCLE_SEARCH fires. `name`
-- ends with the ID of the task whose wait is being checked, and `is_waiting` says whether that task
-- still waits. Returns the path of a cycle that ends at that task, or nil.
local function continue_long_search(name, is_waiting, probe_sender)
  local key = KEYS[1] .. 'cycle-search:' .. name
  local behind, search_id, skipped = unpack(redis.call('HMGET', key, 'behind', 'search', 'skipped'))
  local search = {
    key = key,
    from = string.sub(name, 1, LENGTH.ID),
    origin = string.sub(name, -LENGTH.ID),
    skipped = tonumber(skipped), -- how many of the next task's edges were already followed
    send_probe = probe_sender(behind, search_id),
  }
  local id = is_waiting and search.skipped and redis.call('LINDEX', key .. ':next', 0)
  local path
  while id and not path and work_left() > 0 do
    path = search_children(search, id)
    id = redis.call('LINDEX', key .. ':next', 0)
  end
  if id and not path and redis.call('HLEN', key) < CYCLE_TASKS_MAX then
    redis.call('HSET', key, 'skipped', search.skipped)
    redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.CYCLE_SEARCH .. name)
    return nil
  end
  redis.call('UNLINK', key, key .. ':next')
  if not path then return nil end
  for other in string.gmatch(behind or '', '%w+') do
    path[#path + 1] = other
  end
  return path
end

return {
  load_texts = load_texts,
  find_path = find_path,
  begin_long_search = begin_long_search,
  continue_long_search = continue_long_search,
}
