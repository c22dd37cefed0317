--[[
tasks/lib/repair_indexes: removes entries of indexes that do not agree with their tasks.

Each function takes one entry of one index, which may have been removed since it was suspected.
]]
local function repair_lease(member)
  local id = string.sub(member, 1, 22)
  local task = load_record(id)
  if task and task.state == STATE.RUNNING and task.fence == string.sub(member, 24) then return end
  if not zset_has('lease', member) then return end
  report_problem(id, task, 'a lease without a claim', 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'lease', member)
  end)
end

local function repair_due(member)
  if #member == 23 and string.find(member, '^[sfw]') then return end -- these check by themselves what is left to do
  local slot = string.match(member, '^l(.+)$')
  if
    slot
    and (zset_has('pauses', slot) or redis.call('EXISTS', KEYS[1] .. 'limit-waiting:' .. slot) == 1)
  then
    return
  end
  if slot and redis.call('EXISTS', KEYS[1] .. 'limit-remote:' .. slot) == 1 then return end
  if string.find(member, '^[gov]') then return end -- about a task of another shard, or a search; it ends by itself
  local task = load_record(string.sub(member, -22))
  local limit = #member > 22
  local alive = task and not string.find('sfc', task.state, 1, true)
  if string.sub(member, 1, 1) == 'z' then alive = task and task.state == STATE.SUSPENDED end
  if string.sub(member, 1, 1) == 'e' then
    alive = redis.call('HEXISTS', KEYS[1] .. 'edge-progress', string.sub(member, 2)) == 1
  end
  if string.sub(member, 1, 1) == 'r' then
    alive = redis.pcall('HEXISTS', KEYS[1] .. 'flow:' .. string.sub(member, 2), 'at') == 1
  end
  if string.sub(member, 1, 1) == 'c' then
    alive = redis.call('HEXISTS', KEYS[1] .. 'pending-parents:' .. string.sub(member, 2), 'rivals')
      == 1
  end
  if limit and alive or task and not limit and task.state == STATE.SCHEDULED then return end
  if not zset_has('due', member) then return end
  local what = limit and 'a time limit of a task that has ended'
    or 'a due time of a task that is not scheduled'
  report_problem(string.sub(member, -22), task, what, 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'due', member)
  end)
end

local function repair_dead(id)
  local task = load_record(id)
  if task and task.state == STATE.FAILED then return end
  if not task and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then return end
  if not zset_has('dead', id) then return end
  local what = task and 'wrongly listed as a dead letter' or 'a dead letter that is gone was listed'
  report_problem(id, task, what, 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'dead', id)
  end)
end

local function repair_cancel(id)
  local task = load_record(id)
  if
    task and task.state == STATE.RUNNING or redis.call('SISMEMBER', KEYS[1] .. 'cancels', id) == 0
  then
    return
  end
  report_problem(id, task, 'a cancel request for a task that is not running', 'removed', function()
    redis.call('SREM', KEYS[1] .. 'cancels', id)
  end)
end

local function repair_payload(id)
  if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then return end
  for _, value in ipairs({ { 'p:', 'arguments' }, { 'o:', 'the outcome' } }) do
    local key = KEYS[1] .. value[1] .. id
    if redis.call('EXISTS', key) == 1 then
      report_problem(id, nil, value[2] .. ' of a missing task', 'deleted', function()
        redis.call('UNLINK', key)
      end)
    end
  end
end

-- A key that is held for a fixed time expires by itself.
local function repair_unique(digest)
  local key = KEYS[1] .. 'unique:' .. digest
  local holder = redis.call('MGET', key)[1]
  if not holder or redis.call('PTTL', key) > 0 then return end
  local task = load_record(holder)
  local alive = task and not string.find('sfc', task.state, 1, true)
  if alive and option(task, OPTION.UNIQUE) == digest then return end
  report_problem(
    holder,
    task,
    'a unique key was held by a task that had ended, or never asked for it',
    'freed',
    function()
      redis.call('DEL', key)
    end
  )
end

-- Returns the queue and list of a ready list's key, by the first of its tasks that still exists: names may contain
-- colons, so the key alone is ambiguous.
local function owner_of_list(key)
  for _, entry in ipairs(redis.call('LRANGE', key, 0, 249)) do
    local task = load_record(string.sub(entry, 1, 22))
    if task and KEYS[1] .. 'ready:' .. task.queue .. ':' .. ready_list_of(task) == key then
      return task.queue, ready_list_of(task)
    end
  end
  return nil
end

-- Whether claims can find a list: by the index, and for a tenant's list by the shared one too.
local function is_indexed(queue, list)
  local cut = string.find(list, '~', 1, true)
  if not cut then return zset_has('ready-index:' .. queue, list) end
  local fair_list = string.sub(list, 1, cut)
  return zset_has('ready-index:' .. queue, fair_list)
    and zset_has('fair:' .. queue .. ':' .. fair_list, string.sub(list, cut + 1))
end

-- Whether the index of any queue whose name the key may begin with lists it.
local function is_known_list(rest)
  local at = string.find(rest, ':', 1, true)
  while at do
    if is_indexed(string.sub(rest, 1, at - 1), string.sub(rest, at + 1)) then return true end
    at = string.find(rest, ':', at + 1, true)
  end
  return false
end

local function repair_ready_list(rest)
  local key = KEYS[1] .. 'ready:' .. rest
  local queue, list = owner_of_list(key)
  if not queue then
    local length = redis.call('LLEN', key)
    if length == 0 or length > 250 or is_known_list(rest) then return end
    return report_problem(rest, nil, 'a ready list of missing tasks', 'deleted', function()
      redis.call('UNLINK', key)
    end)
  end
  if is_indexed(queue, list) then return end
  report_problem(
    queue,
    { queue = queue, name = '-' },
    'the index lacked its ready list ' .. list,
    'indexed',
    function()
      local cut = string.find(list, '~', 1, true)
      if cut then
        get_fairness().add_tenant(queue, string.sub(list, 1, cut), string.sub(list, cut + 1))
      end
      update_ready_index(queue, cut and string.sub(list, 1, cut) or list)
      wake_workers(queue, list, 8)
    end
  )
end

local function repair_queue(name)
  local key = KEYS[1] .. 'queue:' .. name
  if redis.call('EXISTS', key) == 0 or redis.call('SISMEMBER', KEYS[1] .. 'queues', name) == 1 then
    return
  end
  report_problem(
    name,
    { queue = name, name = '-' },
    'a queue that was not listed',
    'listed',
    function()
      redis.call('SADD', KEYS[1] .. 'queues', name)
    end
  )
end
