--[[
tasks/lib/plain_enqueue: creates one task that is ready at once, in a queue without settings.

This is the fast path of enqueues and spawns, see "Plain tasks" in lua/README.md.
For speed, it avoids the modules that tasks/lib/create_tasks uses, and writes the same data
directly.
]]
--- @import join_job from jobs/lib/members
--- @import gone_marker from tasks/lib/mark_gone

local function created_ms_of(id)
  return tonumber(string.sub(id, 1, LENGTH.TIME), 32) or 0
end

-- Appends an id to a ready list. Returns false if a key has the wrong type.
local function push_plain(queue, list, name, id)
  local length = redis.pcall('RPUSH', KEYS[1] .. 'ready:' .. queue .. ':' .. list, id)
  if type(length) ~= 'number' then return false end
  if length > 1 then return true end

  -- The list was empty until now. Add it to the queue's index, where claims look for lists, and
  -- wake a worker.
  -- At the default priority, a list's score in the index is the creation time of its first task;
  -- see ready_rank in tasks/lib/ready_lists.
  local rank = string.format('%d', created_ms_of(id))
  local indexed = redis.pcall('ZADD', KEYS[1] .. 'ready-index:' .. queue, rank, list)
  if type(indexed) ~= 'number' then return false end
  local marked = redis.pcall('ZADD', KEYS[1] .. 'marker:' .. queue .. ':' .. name, '0', '1')
  return type(marked) == 'number'
end

-- Adds a new task to the counters of its queue, and writes its event.
local function report_plain(queue, name, id, bytes)
  local counters = KEYS[1] .. 'queue:' .. queue
  redis.pcall('HINCRBY', counters, 'ready', '1')
  redis.pcall('HINCRBY', counters, 'bytes', string.format('%d', bytes))
  local is_first_task = redis.pcall('HINCRBY', counters, 'enqueued', '1') == 1
  if is_first_task then redis.pcall('SADD', KEYS[1] .. 'queues', queue) end
  local event = 'ready ' .. queue .. ' ' .. name .. ' \n' .. id
  redis.pcall(
    'XADD',
    KEYS[1] .. 'events',
    'MAXLEN',
    '~',
    'TASKS.EVENT_ENTRIES_MAX',
    '*',
    ENTRY_FIELD.EVENTS,
    event
  )
end

-- Returns whether any of the given keys exists, or a task with this ID was recently deleted (see
-- tasks/lib/mark_gone).
local function has_key_or_marker(id, ...)
  local gone = KEYS[1] .. 'gone:' .. string.sub(id, 1, LENGTH.SECOND)
  -- Usually neither the given keys nor the hash of deleted tasks exist, so check them all in one
  -- command first.
  if redis.call('EXISTS', gone, ...) == 0 then return false end
  return redis.call('EXISTS', ...) > 0 or redis.call('HEXISTS', gone_marker(id)) == 1
end

-- Returns whether something rules out the fast path: an ID that is ahead of Redis's clock,
-- read-only mode, a recently deleted task with this ID, or an option that needs extra work.
local function has_obstacle(spec, queue, name, id)
  if created_ms_of(id) - 1000 * redis.call('TIME')[1] > CLOCK.STEP_MIN_MS then return true end
  local read_only = KEYS[1] .. 'read-only'
  local has_options = #spec > #queue + 1 + #name
  if not has_options then return has_key_or_marker(id, read_only) end
  if string.find(spec, ' ' .. OPTION.CONTENT_DIGEST .. '=', 1, true) then return true end
  local must_keep_budgets = string.find(spec, ' ' .. OPTION.INHERITED_BUDGETS .. '=', 1, true)
    and not string.find(spec, ' ' .. OPTION.SPAWNED_BY .. '=', 1, true)
  if must_keep_budgets then return true end
  local has_limits = string.find(spec, ' ' .. OPTION.LIMITS .. '=', 1, true)
  if has_limits and redis.call('EXISTS', KEYS[1] .. 'ordered-limits') > 0 then return true end
  if string.find(spec, ' ' .. OPTION.UNDECLARED .. '=', 1, true) then
    return has_key_or_marker(id, read_only, KEYS[1] .. 'declaration:' .. name)
  end
  return has_key_or_marker(id, read_only)
end

-- Tries to create a single task on the fast path. Returns true on success, or false without
-- changing anything. The task is described by the elements of `values` from index `first` on; see
-- `groups` in tasks/enqueue for the format.
local function enqueue_plain(values, first)
  local VALUES_OF_ONE_TASK = 11
  if #values - first + 1 ~= VALUES_OF_ONE_TASK then return false end
  -- The unused value is the number of tasks, which is 1.
  local spec, queue, list, delay, expires_ms, total_ms, unique, reply_to, _, id, args =
    unpack(values, first)

  local has_timer = delay ~= '0' or expires_ms ~= '0' or total_ms ~= '0'
  if has_timer or unique ~= '' or #args > LENGTH.INLINE_MAX then return false end
  -- This matches only the default priority, without a requirement (@) or a tenant (~).
  local name = string.match(list, '^2([^@~]+)$')
  if not name or has_obstacle(spec, queue, name, id) then return false end
  if redis.call('HGET', KEYS[1] .. 'queue:' .. queue, 'settings') then return false end

  -- Build the record's first line: the state and version 1. If the task has a reply list, the
  -- fields before it are filled with their defaults. See tasks/lib/record.
  local status = STATE.READY .. '1'
  if reply_to ~= '' then status = status .. ' 0 0 0 0 - ' .. reply_to .. ' ' .. FLAG.NONE end
  local stored =
    redis.pcall('SET', KEYS[1] .. 't:' .. id, status .. '\n' .. spec .. '\n' .. args, 'NX')
  -- If the task exists or Redis is full, fall back to tasks/lib/create_tasks, which recognizes
  -- retried calls.
  if not stored or stored.err then return false end

  if not push_plain(queue, list, name, id) then
    -- A key has the wrong type. Undo the writes and fall back to tasks/lib/create_tasks, which will
    -- hit the same key and report the error.
    redis.pcall('LREM', KEYS[1] .. 'ready:' .. queue .. ':' .. list, -1, id)
    redis.call('DEL', KEYS[1] .. 't:' .. id)
    return false
  end
  report_plain(queue, name, id, #spec + 1 + #args)
  if string.find(spec, ' ' .. OPTION.JOB .. '=', 1, true) then join_job(spec, { id }) end
  return true
end

return { enqueue_plain = enqueue_plain }
