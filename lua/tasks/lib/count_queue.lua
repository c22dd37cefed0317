--[[
tasks/lib/count_queue: counts a queue's tasks by reading the indexes that list them.

Ready tasks are in the ready lists, or in ZSET limit-waiting:<limiter>. Scheduled tasks are in ZSET
due, and running tasks are in ZSET lease.

Index entries can be stale, so each is checked against the task's record. A task may also appear in
a ready list more than once, and must be counted only once.
]]
--- @import task_bytes from tasks/lib/make_ready
--- @import parse_record from tasks/lib/record

-- Returns a fingerprint of a queue's counters, which changes whenever one of its tasks changes
-- state. The fingerprint never returns to an earlier value, because it includes totals that only
-- grow, such as `started`.
local function queue_token(queue)
  -- stylua: ignore
  local values = redis.call(
    'HMGET', KEYS[1] .. 'queue:' .. queue, 'ready', 'scheduled', 'running', 'bytes', 'enqueued',
    'started', 'succeeded', 'failed', 'cancelled', 'retried', 'reclaimed', 'parked', 'invited'
  )
  for i = 1, #values do
    values[i] = values[i] or '0'
  end
  return table.concat(values, ' ')
end

local function load_records(ids)
  local keys = {}
  for i, id in ipairs(ids) do
    keys[i] = KEYS[1] .. 't:' .. id
  end
  local texts = #keys > 0 and redis.call('MGET', unpack(keys)) or {}
  local tasks = {}
  for i, text in ipairs(texts) do
    local task = text and parse_record(text)
    if task then task.id = ids[i] end
    tasks[i] = task or text and 'foreign'
  end
  return tasks
end

-- Calls each(id, bytes, may_repeat) for each ready list entry whose task is still ready.
-- `may_repeat` is true if the task may be listed more than once, which is possible only if it has
-- changed state since its creation.
local function each_ready(entries, each)
  local ids = {}
  for i, entry in ipairs(entries) do
    ids[i] = string.sub(entry, 1, LENGTH.ID)
  end
  for i, task in ipairs(load_records(ids)) do
    if task == 'foreign' then
      -- An unreadable record counts as ready until a claim or an audit dead-letters it.
      if not redis.call('ZSCORE', KEYS[1] .. 'dead', ids[i]) then each(ids[i], 0, true) end
    elseif task and task.state == STATE.READY then
      each(ids[i], task_bytes(task), task.since ~= '0')
    end
  end
end

-- Calls each(task) for the tasks in `members` that are in `state`. The members come from the ZSET
-- due, lease or limit-waiting:<limiter>.
local function each_in_state(members, state, each)
  local ids = {}
  for _, member in ipairs(members) do
    if state ~= STATE.SCHEDULED or #member == LENGTH.ID then
      ids[#ids + 1] = string.sub(member, 1, LENGTH.ID)
    end
  end
  for _, task in ipairs(load_records(ids)) do
    if task and task ~= 'foreign' and task.state == state then each(task) end
  end
end

return { queue_token = queue_token, each_ready = each_ready, each_in_state = each_in_state }
