--[[
limits/lib/ordered_keys: records the order of tasks under ordered limits.

An ordered key is a limiter (see limits/lib/limit_state) whose limit has LIMIT_POLICY.ORDERED. Only
its first task may start, which limits/lib/ordered_waiting enforces. A task's *place* is its member
in limit-order:<limiter>. The task keeps its place, and FLAG.HAS_PLACE, from its creation until it
ends. All ordered tasks live on shard 0, so that one script can decide which is next.

  ZSET limit-order:<limiter>  ids of unfinished tasks, scored by when they were accepted, in
                              microseconds; a new score is always above the last one
  SET ordered-limits          the names of the limits that are ordered
  ZSET filling-keys           ids of tasks whose key template a worker is filling in. All scores are
                              0, so the ids sort by age; see limits/lib/set_filled_limits

A task may already exist when its limit becomes ordered, or when a worker first declares its limits.
Such a task is inserted afterwards, by its creation time. When a limit stops being ordered, the
places are ignored but kept, so they are still correct if ordering is turned on again.
]]
--- @import is_started_by_owner from lib/features
--- @import add_flag, has_flag, save_record from tasks/lib/record

-- Iterates over the limiter names in a spec line or an options string.
local function named_limiters(spec)
  return string.gmatch(string.match(spec, ' ' .. OPTION.LIMITS .. '=([^ ]+)') or '', '[^,]+')
end

-- Returns the limiters in a task's spec line that run their tasks in order. `planned` optionally
-- names a limit that is about to become ordered, and is treated as if it were.
local function find_ordered_keys(spec, planned)
  local ORDERED_TEXT = '^%d+ %d+ %d+ %a %d+ ' .. LIMIT_POLICY.ORDERED .. ' '
  local keys = {}
  for limiter in named_limiters(spec) do
    local name = string.match(limiter, '^[^:]*')
    local own_text, general_text = unpack(redis.pcall('HMGET', KEYS[1] .. 'limits', limiter, name))
    local is_planned = limiter == planned or (name == planned and not own_text)
    if is_planned or string.find(own_text or general_text or '', ORDERED_TEXT) then
      keys[#keys + 1] = limiter
    end
  end
  return keys
end

-- Tasks under an ordered limit must be on shard 0. Returns why this task cannot be, or nil.
--
-- A task whose shard follows from a unique key, schedule or plan is rejected even if that happens
-- to be shard 0. Otherwise the same application code would work for some keys and fail for others.
local function find_shard_obstacle(spec)
  if (tonumber(redis.pcall('HGET', KEYS[1] .. 'meta', 'shards')) or 1) == 1 then return nil end
  if string.find(spec, ' ' .. OPTION.UNIQUE .. '=', 1, true) then
    return 'its unique key chooses its shard. Leave out unique, or use one shard'
  end
  if string.find(spec, ' ' .. OPTION.SCHEDULE .. '=', 1, true) or is_started_by_owner(spec) then
    return 'its schedule or plan chooses its shard. Start another task that enqueues this one'
  end
  if string.sub(KEYS[1], -4) ~= '.0}:' then
    return 'it is not on shard 0. Enqueue it with its limits, and without an id of another shard'
  end
  return nil
end

-- Returns an error message if a task cannot run under the ordered limiters in `keys`, or else nil.
local function find_order_refusal(spec, keys)
  local obstacle
  if #keys > 1 then
    obstacle = 'it also has the ordered key ' .. keys[2] .. '. Name only one of them'
  elseif string.find(spec, ' ' .. OPTION.FLOW .. '=', 1, true) then
    obstacle = 'it is part of a flow. Enqueue it by itself, or spawn it with detached=True'
  elseif string.find(spec, ' ' .. OPTION.DEPENDS_ON .. '=', 1, true) then
    obstacle = 'it depends on other tasks. Wait for them in its handler, with ctx.wait_for'
  else
    obstacle = find_shard_obstacle(spec)
  end
  if not obstacle then return nil end
  local name = string.match(spec, '^[^ ]+ ([^ ]+)')
  local MESSAGE = 'Task %s cannot have the ordered key %s, because %s.'
  return string.format(MESSAGE, name, keys[1], obstacle)
end

-- Returns the name of a task's ordered limiter, or nil if it has none. Also returns an error
-- message if the task cannot run under that limiter.
local function ordered_key_of(task, planned)
  local keys = find_ordered_keys(task.options, planned)
  if #keys == 0 then return nil end
  return keys[1], find_order_refusal(task.queue .. ' ' .. task.name .. task.options, keys)
end

-- Adds score and ID pairs to a ZSET. A key of the wrong type is replaced, so that it cannot break
-- claims.
local function add_places(key, ...)
  if type(redis.pcall('ZADD', key, 'NX', ...)) == 'number' then return end
  redis.call('UNLINK', key)
  redis.call('ZADD', key, ...)
end

local function has_place(task, limiter)
  return has_flag(task, FLAG.HAS_PLACE)
    and type(redis.pcall('ZRANK', KEYS[1] .. 'limit-order:' .. limiter, task.id)) == 'number'
end

-- Inserts an existing task into an ordered limiter's sequence by its creation time, and writes the
-- task's record. `is_idle` means that the handler is not running, even though the task is claimed.
local function give_late_place(task, limiter, is_idle)
  local created_ms = tonumber(string.sub(task.id, 1, LENGTH.TIME), 32) or 0
  -- Prefer `since`, which is the creation time as long as the record is unchanged. The time in a
  -- spawned task's ID is its parent's creation time; see complete_child in journal/lib/spawn.
  if task.version == 1 and task.since ~= '0' then created_ms = tonumber(task.since) end
  local score = string.format('%.0f', 1000 * created_ms)
  add_places(KEYS[1] .. 'limit-order:' .. limiter, score, task.id)
  add_flag(task, FLAG.HAS_PLACE)
  if task.state == STATE.RUNNING and not is_idle then
    -- The task is already running, but an older task may be inserted ahead of it. Take a permit, so
    -- that the older task waits for this run to end.
    redis.call('ZADD', KEYS[1] .. 'permits:' .. limiter, string.format('%.0f', created_ms), task.id)
    add_flag(task, FLAG.HOLDS_PERMITS)
  end
  save_record(task)
end

return {
  named_limiters = named_limiters,
  find_ordered_keys = find_ordered_keys,
  find_order_refusal = find_order_refusal,
  ordered_key_of = ordered_key_of,
  add_places = add_places,
  has_place = has_place,
  give_late_place = give_late_place,
}
