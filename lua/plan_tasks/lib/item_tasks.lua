--[[
plan_tasks/lib/item_tasks: records which task was started for an item of a plan.

HASH plan-item-tasks:<plan> has these fields, where <id> is a task ID:
  item:<item>      the item's *entry*: "<id> <name> <estimate_ms> <hashes> <incarnation>"
  <id>             the task's outcome, or "" until it has ended; see on_end of
                   plan_tasks/lib/plan_hooks
  item-of:<id>     the task's item, see plan_tasks/lib/item_events
  cost:<id>        the units that the task has spent, see plan_tasks/lib/item_cost
  cost:earlier     the sum of that field for the tasks that were replaced or detached
  cost-in:<job>:<agent>
                   the same units, summed by the job and the agent that have spent them
  detached:<item>  "1" if plan_tasks/detach unlinked the item's task, which shows that the entry is
                   missing on purpose and was not lost by Redis

ZSET plan-starts:<plan> lists the items in the order in which they were started.

SET plan-tasks:<plan> lists the tasks whose results plans/free_results deletes with the plan.

STRING plan-item-removed:<incarnation>:<item> exists for a while after an item was removed. It keeps
a client that has not yet seen the removal from starting the item.

An incarnation is the id of an edit that added the item. It distinguishes the item from earlier
or later items with the same id. <hashes> are hashes of the item's fields at the time of the start.

A task is on the shard of its plan, so one script creates the task and its entry. Entries live as
long as the plan: they prevent a second start and give the outcome after the task's own record has
expired.

coordq/coordination/plans/tasks/calls.py parses an item's stored task data by position.
]]
--- @import is_unfinished from tasks/lib/record

local function item_tasks_key(plan)
  return KEYS[1] .. 'plan-item-tasks:' .. plan
end

local function starts_key(plan)
  return KEYS[1] .. 'plan-starts:' .. plan
end

-- Returns the ID of a plan item's task, and the item's entry in HASH plan-item-tasks:<plan>.
-- Returns nil if the item has no task.
local function item_task_of(plan, item)
  local entry = redis.call('HGET', item_tasks_key(plan), 'item:' .. item)
  if entry then return string.sub(entry, 1, LENGTH.ID), entry end
end

-- Returns the key that marks a plan item as removed. The key contains the ID of the edit that added
-- the item. It also contains the item ID, since one edit can add several items.
local function removed_key(item, entry)
  return KEYS[1] .. 'plan-item-removed:' .. string.match(entry, '%S*$') .. ':' .. item
end

-- Checks whether a task may be started for a plan item. Returns nil if so, and otherwise the
-- rejection reply. An item that already has a task may start again only if that task has ended and
-- is listed in `replaces`.
local function refuse_start(plan, item, replaces, entry)
  if redis.call('EXISTS', KEYS[1] .. 'plan:' .. plan) == 0 then return { 'no-plan' } end
  if redis.call('EXISTS', removed_key(item, entry)) == 1 then return { 'no-item' } end
  local id = item_task_of(plan, item)
  if id and (replaces == '' or not string.find(replaces, id, 1, true) or is_unfinished(id)) then
    return { 'started', id }
  end
  -- If the key has the wrong type, fail here, before anything is written.
  redis.call('ZCARD', starts_key(plan))
end

local function remember_task(plan, id)
  local key = KEYS[1] .. 'plan-tasks:' .. plan
  -- Check two random task IDs in the set, and remove them if their tasks have expired. This keeps
  -- the set of a long-lived plan from growing forever.
  for _, earlier in ipairs(redis.pcall('SRANDMEMBER', key, 2)) do
    if redis.call('EXISTS', KEYS[1] .. 't:' .. earlier) == 0 then
      redis.call('SREM', key, earlier)
    end
  end
  redis.pcall('SADD', key, id)
end

-- Deletes the fields of a task that is no longer an item's task. The plan keeps its spending.
local function forget_task(plan, id)
  local key = item_tasks_key(plan)
  local cost = redis.call('HGET', key, 'cost:' .. id)
  redis.call('HDEL', key, id, 'cost:' .. id, 'item-of:' .. id)
  if cost then redis.pcall('HINCRBYFLOAT', key, 'cost:earlier', cost) end
end

local function store_item_task(plan, item, entry, now_ms)
  -- Cancel the plan's expiry; see plans/lib/expiry.
  redis.pcall('HDEL', KEYS[1] .. 'plan:' .. plan, 'finished_at')
  local old = item_task_of(plan, item)
  local task_id = string.sub(entry, 1, LENGTH.ID)
  redis.call('HSET', item_tasks_key(plan), 'item:' .. item, entry, task_id, '')
  redis.call('HSET', item_tasks_key(plan), 'item-of:' .. task_id, item)
  if old then forget_task(plan, old) end
  -- Add the item to the end of the list of started items. The score is a timestamp and not a plain
  -- counter, so that scores keep increasing even if a failover has lost the newest entries.
  local last = tonumber(redis.call('ZRANGE', starts_key(plan), -1, -1, 'WITHSCORES')[2] or 0) or 0
  local score = math.max(now_ms * 1000, last + 1)
  redis.call('ZADD', starts_key(plan), string.format('%.0f', score), item)
end

return {
  item_tasks_key = item_tasks_key,
  starts_key = starts_key,
  item_task_of = item_task_of,
  removed_key = removed_key,
  refuse_start = refuse_start,
  remember_task = remember_task,
  forget_task = forget_task,
  store_item_task = store_item_task,
}
