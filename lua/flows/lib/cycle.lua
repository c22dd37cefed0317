--[[
flows/lib/cycle: finds out whether tasks would wait for each other for ever.

Edges lead from a task to those that wait for its end: edges in its option e, those in LIST children:<id>, and the one
to its alternative (option k). Only waiting tasks can be part of a cycle, so the search follows waiting and suspended
tasks only, and all of one distance at a time.

A search for a handler's wait that exceeds lib/work starts again through the due member v<from><origin>, when
the task is suspended. HASH cycle-search:<from><origin> has for each task that it has reached the one that this waits for,
and LIST cycle-search:<from><origin>:next those whose children it has not looked at yet.

tasks/lib/suspend includes this and makes it on first use; others find find_path there.
]]
local CYCLE_TASKS_MAX, CYCLE_EDGES_PER_WORK = 50000, 6

-- Calls each(child, is_remote) for the ids that wait for the end of a task: at most `room` of its list, after the first
-- `skipped`. Returns how many it has read of the list.
local function each_child(id, text, each, skipped, room)
  local task = skipped == 0 and text and parse_record(text)
  for child in string.gmatch(task and option(task, OPTION.EDGES) or '', '([^,]+)') do
    each(string.sub(child, 1, 22))
  end
  local alternative = task and option(task, OPTION.FALLBACK)
  if alternative then each(alternative) end
  local edges = redis.call('LRANGE', KEYS[1] .. 'children:' .. id, skipped, skipped + room - 1)
  for _, edge in ipairs(edges) do
    each(string.sub(edge, 1, 22), string.sub(edge, 25, 25) == '@')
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

-- Whether each of the first `links` tasks of a path still waits for the next. A wait may have ended since an earlier page
-- of the search, and an edge may be left from before a requeue.
local function is_current(path, links)
  local texts = load_texts(path)
  spend_work(WORK.PER_TRANSITION * #path / CYCLE_EDGES_PER_WORK)
  for at = 1, links do
    local state, parent =
      string.sub(texts[at] or '', 1, 1), texts[at + 1] and parse_record(texts[at + 1])
    local wait = state == 'p' and redis.call('HGET', KEYS[1] .. 'checkpoint:' .. path[at], 'wait')
    if state ~= 'w' and not (wait and string.find(wait, path[at + 1], 1, true)) then
      return false
    end
    local was_told = state == 'w'
      and parent
      and has_flag(parent, FLAG.END_PROPAGATED)
      and not has_flag(parent, FLAG.RETRY_PROPAGATES)
    if was_told and redis.call('HEXISTS', KEYS[1] .. 'edge-progress', path[at + 1]) == 0 then
      return false
    end
  end
  return true
end

-- Returns the ids on a path from one of `targets` (a set) to `from`, each waiting for the next, with both ends; nil
-- when none of them waits for `from`. Gives up, with nil, after CYCLE_TASKS_MAX tasks: the supervisor's detector of
-- stuck flows will report such a cycle. extra: id -> ids of children by edges that are not written yet, if any.
-- on_remote(child, path): called for a child of another shard, with the path from its parent to `from`; and with nil
-- and {from} if the budget is used up. Without it, the search does not stop for the budget.
local function find_path(from, targets, extra, on_remote)
  local came_from, distance, tasks_seen, found = { [from] = '' }, { from }, 0, nil
  local function extend(path, at)
    while at ~= '' do
      path[#path + 1] = at
      at = came_from[at]
    end
    return path
  end
  local room = on_remote
      and math.ceil(math.max(work_left / WORK.PER_TRANSITION, 4) * CYCLE_EDGES_PER_WORK / 2)
    or 1e9
  while #distance > 0 and tasks_seen < CYCLE_TASKS_MAX do
    local next_distance = {}
    tasks_seen = tasks_seen + #distance
    for at, text in ipairs(load_texts(distance)) do
      local function visit(child, is_remote)
        room = room - 1
        spend_work(WORK.PER_TRANSITION / CYCLE_EDGES_PER_WORK)
        if is_remote then return on_remote and on_remote(child, extend({}, distance[at])) end
        local path = targets[child] and not found and extend({ child }, distance[at])
        if path and (not on_remote or is_current(path, #path - 1)) then found = path end
        if came_from[child] then return end
        came_from[child] = distance[at]
        next_distance[#next_distance + 1] = child
      end
      if distance[at] == from or text and string.find(text, '^[wp]') then
        each_child(distance[at], text, visit, 0, room)
      end
      if found then break end
      if room <= 0 then return on_remote(nil, { from }) end
      for _, child in ipairs(extra and extra[distance[at]] or {}) do
        visit(child)
      end
    end
    if found then break end
    distance = next_distance
  end
  return found
end

-- behind, search: see probe_sender of shards/lib/remote_waits.
local function begin_long_search(from, behind, search)
  local name = from .. (behind == '' and from or string.sub(behind, -22))
  local key = KEYS[1] .. 'cycle-search:' .. name
  redis.call('UNLINK', key, key .. ':next')
  redis.call('HSET', key, from, '', 'behind', behind, 'search', search, 'skipped', 0)
  redis.call('RPUSH', key .. ':next', from)
  redis.call('ZADD', KEYS[1] .. 'due', now, DUE.CYCLE_SEARCH .. name)
end

-- The due member v<name> was reached. is_waiting: whether the origin still does. Returns the path of a cycle, which
-- ends at the origin, or nil. The middle of a long path is left out.
local function continue_long_search(name, is_waiting, probe_sender)
  local PATH_MAX, key, origin, path =
    200, KEYS[1] .. 'cycle-search:' .. name, string.sub(name, -22), nil
  local behind, search, skipped = unpack(redis.call('HMGET', key, 'behind', 'search', 'skipped'))
  local function path_from(at)
    local ids = {}
    while at and at ~= '' and #ids < PATH_MAX do
      ids[#ids + 1], at = at, redis.call('HGET', key, at)
    end
    spend_work(WORK.PER_TRANSITION * #ids / CYCLE_EDGES_PER_WORK)
    ids[#ids] = string.sub(name, 1, 22)
    return ids
  end
  skipped = is_waiting and tonumber(skipped or '')
  local id = skipped and redis.call('LINDEX', key .. ':next', 0)
  while id and not path and work_left > 0 do
    local text, room =
      redis.call('MGET', KEYS[1] .. 't:' .. id)[1],
      math.ceil(work_left / WORK.PER_TRANSITION * CYCLE_EDGES_PER_WORK / 2)
    local read = text
      and string.find(text, '^[wp]')
      and each_child(id, text, function(child, is_remote)
        spend_work(WORK.PER_TRANSITION / CYCLE_EDGES_PER_WORK)
        if is_remote then return probe_sender(behind, search)(child, path_from(id)) end
        local ids = child == origin and not path and path_from(id)
        if ids and is_current({ origin, unpack(ids) }, math.min(#ids, PATH_MAX - 1)) then
          path = ids
        end
        if redis.call('HSETNX', key, child, id) == 1 then
          redis.call('RPUSH', key .. ':next', child)
        end
      end, skipped, room)
    skipped = read == room and skipped + read or 0
    spend_work(WORK.PER_TRANSITION * 2 / CYCLE_EDGES_PER_WORK)
    if skipped == 0 then redis.call('LPOP', key .. ':next') end
    id = redis.call('LINDEX', key .. ':next', 0)
  end
  if id and not path and redis.call('HLEN', key) < CYCLE_TASKS_MAX then
    redis.call('HSET', key, 'skipped', skipped)
    redis.call('ZADD', KEYS[1] .. 'due', now, DUE.CYCLE_SEARCH .. name)
    return nil
  end
  redis.call('UNLINK', key, key .. ':next')
  for other in string.gmatch(path and behind or '', '%w+') do
    path[#path + 1] = other
  end
  return path
end
