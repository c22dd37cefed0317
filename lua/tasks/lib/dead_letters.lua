--[[
tasks/lib/dead_letters: indexes dead-lettered tasks, and limits the memory that they take.

ZSET dead contains all dead letters. Two indexes (see lib/owner_index) each hold up to 10,000 of
them, and choose which dead letter has to leave when another one comes:

  dropped-tasks  tasks that expired in their queue or were shed before any run, as their options
                 asked. One that leaves the index is deleted
  failed-tasks   the others. One that leaves the index stays a dead letter, and only loses its
                 details; see tasks/lib/delete_details

A task whose record is damaged is in neither index.
]]
--- @import log_loss from lib/loss_log
--- @import lib/owner_index as owner_index
--- @import spend_work from lib/work
--- @import delete_details from tasks/lib/delete_details
--- @import has_any_flag, load_record, option from tasks/lib/record

local dead_letters = {}

local INDEXED_MAX = 10000
-- A call may evict this many more dead letters than it has added, so that an index that is
-- already too long shrinks back to INDEXED_MAX.
local EXTRA_EVICTIONS = 10
local EVICTION_COST = 15
local LOSS = 'expired or shed tasks, because a shard keeps only 10,000. '
  .. 'Requeue or purge the others with `coordq dead-letter`'
local key = KEYS[1] .. 'dead'
local added = {}

local function owner_of(task)
  local tenant = option(task, OPTION.TENANT)
  return 'queue ' .. task.queue .. (tenant and ', tenant ' .. tenant or ', no tenant')
end

local function is_expendable(task)
  local has_run = task.attempt > 0 or has_any_flag(task, FLAG.BEGUN_BY_WORKER .. FLAG.HAS_JOURNAL)
  return task.was_dropped and not has_run and not option(task, OPTION.FLOW)
end

local function unindex(id)
  owner_index.remove('dropped-tasks', { id })
  owner_index.remove('failed-tasks', { id })
end

function dead_letters.add(task)
  local since = string.format('%d', task.since)
  local name = is_expendable(task) and 'dropped-tasks' or 'failed-tasks'
  redis.call('ZADD', key, since, task.id)
  unindex(task.id)
  owner_index.add(name, owner_of(task), since, task.id)
  added[name] = (added[name] or 0) + 1
  -- This dead letter will cause an eviction. Charge the work budget (lib/work) for it now,
  -- because `trim` runs only at the end of the script.
  if owner_index.size(name) > INDEXED_MAX then spend_work(EVICTION_COST) end
end

local function evict(name, delete)
  local owner, id = owner_index.next_to_evict(name)
  if not owner then return end
  unindex(id)
  local evicted = load_record(id)
  if not evicted or evicted.state ~= STATE.FAILED then return end
  if name == 'failed-tasks' then return delete_details(evicted) end
  delete(id)
  log_loss(owner, LOSS)
end

-- Brings the indexes back to their size, and calls delete(id) for each task that has to go. Call
-- propagate_completions() first: a task that has just ended may be evicted, and its dependents
-- must be updated before it is deleted.
function dead_letters.trim(delete)
  for name, amount in pairs(added) do
    for _ = 1, math.min(amount + EXTRA_EVICTIONS, owner_index.size(name) - INDEXED_MAX) do
      evict(name, delete)
    end
  end
  added = {}
end

-- Lets flows/cleanup examine the task's flow again, if it has kept the flow for its dead letters.
local function release_flow(id)
  local task = load_record(id)
  local flow = task and option(task, OPTION.FLOW)
  if flow and redis.pcall('HDEL', KEYS[1] .. 'flow:' .. flow, 'kept') == 1 then
    redis.call('ZADD', KEYS[1] .. 'flows:ended', 'XX', '0', flow)
  end
end

-- Takes a task off the list of dead letters, if it is there.
function dead_letters.unlist(id)
  if redis.call('ZREM', KEYS[1] .. 'dead', id) == 0 then return end
  unindex(id)
  release_flow(id)
end

return dead_letters
