--[[
lib/cycle: finds out whether tasks would wait for each other for ever.

Edges lead from a task to those that wait for its end: edges in its option e, those in LIST children:<id>, and the one
to its alternative (option k). Only waiting tasks can be part of a cycle, so the search follows waiting and suspended
tasks only, and all of one distance at a time.

lib/suspend includes this and makes it on first use; others find find_path there.
]]
local CYCLE_TASKS_MAX = 50000

-- Calls each(child, is_remote) for the ids that wait for the end of a task.
local function each_child(id, text, each)
  local task = text and parse_record(text)
  for child in string.gmatch(task and option(task, 'e') or '', '([^,]+)') do each(string.sub(child, 1, 22)) end
  local alternative = task and option(task, 'k')
  if alternative then each(alternative) end
  for _, edge in ipairs(redis.call('LRANGE', KEYS[1] .. 'children:' .. id, 0, -1)) do
    each(string.sub(edge, 1, 22), string.sub(edge, 25, 25) == '@')
  end
end

local function load_texts(ids)
  local texts = {}
  for first = 1, #ids, 1000 do
    local keys = {}
    for at = first, math.min(first + 999, #ids) do keys[#keys + 1] = KEYS[1] .. 't:' .. ids[at] end
    for at, text in ipairs(redis.call('MGET', unpack(keys))) do texts[first + at - 1] = text end
  end
  return texts
end

-- Returns the ids on a path from one of `targets` (a set) to `from`, each waiting for the next, with both ends; nil
-- when none of them waits for `from`. Gives up, with nil, after CYCLE_TASKS_MAX tasks: the supervisor's detector of
-- stuck flows will report such a cycle. extra: id -> ids of children by edges that are not written yet, if any.
-- on_remote(child, path): called for a child of another shard, with the path from its parent to `from`.
local function find_path(from, targets, extra, on_remote)
  local came_from, distance, tasks_seen, found = { [from] = '' }, { from }, 0, nil
  local function extend(path, at)
    while at ~= '' do
      path[#path + 1] = at
      at = came_from[at]
    end
    return path
  end
  while #distance > 0 and tasks_seen < CYCLE_TASKS_MAX do
    local next_distance = {}
    tasks_seen = tasks_seen + #distance
    for at, text in ipairs(load_texts(distance)) do
      local function visit(child, is_remote)
        if is_remote then return on_remote and on_remote(child, extend({}, distance[at])) end
        if targets[child] and not found then found = { child, distance[at] } end
        if came_from[child] then return end
        came_from[child] = distance[at]
        next_distance[#next_distance + 1] = child
      end
      if distance[at] == from or text and string.find(text, '^[wp]') then each_child(distance[at], text, visit) end
      for _, child in ipairs(extra and extra[distance[at]] or {}) do visit(child) end
    end
    if found then break end
    distance = next_distance
  end
  return found and extend({ found[1] }, found[2])
end
