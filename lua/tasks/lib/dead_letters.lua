--[[
tasks/lib/dead_letters: indexes dead-lettered tasks, and caps their number.

ZSET dead contains all dead letters. To choose which to evict, each is also in one of two indexes
(see lib/owner_index). "dropped-tasks" has the tasks that expired in their queue or were shed, and
these are evicted first. "failed-tasks" has the others. A task whose record is damaged is in neither
index.
]]
--- @include lib/work
--- @include tasks/lib/record
-- Keep the functions in one table, so that they use only one local variable. Lua allows 200 locals,
-- and schedules/fire, which includes this file, is close to that limit.
local dead_letters = {}

-- Creates the index module on first use, since most calls handle no dead letters.
function dead_letters.index()
  if dead_letters.used_index then return dead_letters.used_index end
  --- @include lib/owner_index
  --- @include lib/loss_log
  local DEAD_MAX = 10000
  -- A call may evict this many more dead letters than it has added, so that a list that is already
  -- too long shrinks back to DEAD_MAX.
  local EXTRA_DELETES = 10
  local DELETE_COST = 15
  local LOSS = 'dead letters, because a shard keeps only 10,000. '
    .. 'Requeue or purge the others with `coordq dead-letter`'
  local key = KEYS[1] .. 'dead'
  local added = 0
  local index = {}

  local function owner_of(task)
    local tenant = option(task, OPTION.TENANT)
    return 'queue ' .. task.queue .. (tenant and ', tenant ' .. tenant or ', no tenant')
  end

  local function next_to_evict(total)
    local owner, id = owner_index.next_to_evict('dropped-tasks')
    if owner then return owner, id end
    owner, id = owner_index.next_to_evict('failed-tasks', total)
    if owner then return owner, id end
    id = redis.call('ZRANGE', key, 0, 0)[1]
    local task = load_record(id)
    return task and owner_of(task) or 'an unknown queue', id
  end

  function index.remove(id)
    owner_index.remove('dropped-tasks', { id })
    owner_index.remove('failed-tasks', { id })
  end

  function index.add(task)
    local since = string.format('%d', task.since)
    local name = task.was_dropped and 'dropped-tasks' or 'failed-tasks'
    redis.call('ZADD', key, since, task.id)
    index.remove(task.id)
    owner_index.add(name, owner_of(task), since, task.id)
    added = added + 1
    -- This dead letter will cause an eviction. Charge the work budget (lib/work) for it now,
    -- because `trim` runs only at the end of the script.
    if redis.call('ZCARD', key) > DEAD_MAX then spend_work(DELETE_COST) end
  end

  -- Evicts dead letters if there are more than DEAD_MAX, by calling delete(id) for each. Call
  -- propagate_completions() first: a task that has just failed may be evicted, and its dependents
  -- must be updated before it is deleted.
  function index.trim(delete)
    if added == 0 then return end
    for _ = 1, added + EXTRA_DELETES do
      local total = redis.call('ZCARD', key)
      if total <= DEAD_MAX then break end
      local owner, id = next_to_evict(total)
      index.remove(id)
      if redis.call('ZREM', key, id) == 1 then
        delete(id)
        log_loss(owner, LOSS)
      end
    end
    added = 0
  end

  dead_letters.used_index = index
  return index
end

-- Takes a task off the list of dead letters, if it is there.
function dead_letters.unlist(id)
  if redis.call('ZREM', KEYS[1] .. 'dead', id) == 1 then dead_letters.index().remove(id) end
end
