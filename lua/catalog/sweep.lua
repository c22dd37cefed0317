--[[
catalog/sweep: applies newly declared options to existing tasks, one batch per call.

KEYS[1]  root      prefix of every key of the shard

Returns  "ready"    call again before claiming, because ready tasks may still lack their options
         "waiting"  call again, but claiming is safe: only scheduled and waiting tasks are left
         "done"     the scan is complete

SET names-to-sweep contains the newly declared task names, and STRING sweep-position stores the
sweep's progress. Workers that start together therefore share the work, and any worker can resume
the sweep after a crash.

The sweep walks existing indexes, so enqueues need not maintain an extra index. Tasks outside these
indexes, such as dead letters or tasks that are still being added to a flow, get their options when
they become ready.

Ready tasks move from the tail of their old list to the head of their new list. This preserves their
order, and puts them ahead of tasks enqueued after the declaration.
]]
--- @import write_events from lib/event
--- @import read_cursor, scan_members from lib/pages
--- @import spend_work, work_left from lib/work
--- @import limits/lib/limit_state as limits
--- @import apply_declaration, ready_list_of from tasks/lib/make_ready
--- @import push_ready from tasks/lib/push_ready
--- @import write_counters from tasks/lib/queue
--- @import remove_from_ready_index, update_ready_index from tasks/lib/ready_index
--- @import load_record, parse_record from tasks/lib/record
--- @import tasks/lib/tenant_fairness as fairness

local PAGE = 25
local names_key = KEYS[1] .. 'names-to-sweep'
local position_key = KEYS[1] .. 'sweep-position'
if redis.call('EXISTS', names_key) == 0 then return 'done' end
-- This write comes first because Redis allows it even at maxmemory. Once a script has written,
-- Redis accepts all of its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')

local function load_entry(entry)
  local task = load_record(string.sub(entry, 1, LENGTH.ID))
  spend_work(1 + (task and #task.text or 0) / WORK.BYTES_PER_UNIT)
  return task
end

local function declare(task)
  local has_changed = apply_declaration(task, true)
  if has_changed then spend_work(2 * WORK.PER_TRANSITION) end
  return has_changed
end

-- Reads a LIST or ZSET in pages from its end, and calls each_page(entries, first_index) for each
-- page. `state.left` is the number of entries not yet visited. Returns true if the work budget ran
-- out first.
local function walk_backwards(count_command, range_command, key, state, each_page)
  state.left = math.min(state.left or math.huge, redis.call(count_command, key))
  while state.left > 0 do
    if work_left() <= 0 then return true end
    local first = math.max(0, state.left - PAGE)
    each_page(redis.call(range_command, key, first, state.left - 1), first)
    state.left = first
  end
end

-- Applies the declared options to the task of a ready list entry, which may move the task to
-- another list. Returns true if the entry must be removed from this list, because the task has
-- moved or the entry is stale. A stale entry would look valid again once its task became ready,
-- even though the task might then belong in another list.
local function sweep_entry(queue, list, entry)
  local task = load_entry(entry)
  if not task then return false end
  local function belongs_here()
    return task.queue == queue and ready_list_of(task) == list
  end
  if task.state ~= STATE.READY or not belongs_here() then return true end
  if not declare(task) or belongs_here() then return false end
  push_ready(task.queue, ready_list_of(task), { entry }, true)
  return true
end

local function sweep_ready_page(queue, list, entries, first)
  local SEARCHED_MAX = 10000
  local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list
  -- Redis cannot delete from a LIST by index. So overwrite the entries with a placeholder ID that
  -- no task has, and remove the placeholders with LREM.
  local gap = string.sub(entries[1], 1, LENGTH.TIME) .. string.rep('v', LENGTH.ID - LENGTH.TIME)
  local gaps = 0
  for i = #entries, 1, -1 do
    if sweep_entry(queue, list, entries[i]) then
      redis.call('LSET', key, first + i - 1, gap)
      gaps = gaps + 1
    end
  end
  -- Leave the placeholders in the list if they are so far from the tail that LREM would be slow.
  -- Claims skip them.
  if gaps == 0 or redis.call('LLEN', key) - first > SEARCHED_MAX then return end
  spend_work(gaps + WORK.PER_TRANSITION)
  redis.call('LREM', key, -gaps, gap)
  local fair_list, tenant = string.match(list, '^([^~]*~)(.+)$')
  if redis.call('EXISTS', key) == 0 then
    remove_from_ready_index(queue, list)
  elseif tenant then
    fairness.update_tenant(queue, fair_list, tenant)
  else
    update_ready_index(queue, list)
  end
end

local function sweep_ready_list(queue, list, state)
  local MOVED_MAX = 2000
  local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list
  if state.next_entry and redis.call('LINDEX', key, state.left - 1) ~= state.next_entry then
    -- Search for the entry at which the last call stopped. Its index has grown if tasks were pushed
    -- to the head of the list since then.
    for i, entry in ipairs(redis.call('LRANGE', key, state.left, state.left + MOVED_MAX)) do
      if entry == state.next_entry then
        state.left = state.left + i
        break
      end
    end
  end
  local has_stopped = walk_backwards('LLEN', 'LRANGE', key, state, function(entries, first)
    sweep_ready_page(queue, list, entries, first)
  end)
  state.next_entry = has_stopped and redis.call('LINDEX', key, state.left - 1)
  return has_stopped
end

local function sweep_queue(queue, state)
  return scan_members('ZSCAN', KEYS[1] .. 'ready-index:' .. queue, state, function(list, inner)
    -- Extract the task name from the ready list's name, which has the form <priority><task
    -- name>[@<requirement>][~]. A final "~" means that there is one list per tenant.
    local name = string.match(list, '^.?([^@~]*)')
    -- Always check a flow's map nodes, because they use the options declared for the tasks that
    -- they create.
    local is_map = name == 'coordq.expand'
    if not is_map and redis.call('SISMEMBER', names_key, name) == 0 then return false end
    if string.sub(list, -1) ~= '~' then return sweep_ready_list(queue, list, inner) end
    local tenants_key = KEYS[1] .. 'fair:' .. queue .. ':' .. list
    return scan_members('ZSCAN', tenants_key, inner, function(tenant, tenant_state)
      return sweep_ready_list(queue, list .. tenant, tenant_state)
    end)
  end)
end

-- Applies declarations to a limiter's waiting tasks. Changed tasks return to a ready list, because
-- the limit may no longer apply to them.
local function sweep_limit(limiter, state)
  local key = KEYS[1] .. 'limit-waiting:' .. limiter
  return walk_backwards('ZCARD', 'ZRANGE', key, state, function(entries)
    for i = #entries, 1, -1 do
      local task = load_entry(entries[i])
      local old_text = task and task.text
      if task and task.state == STATE.READY and declare(task) then
        local as_it_waited = parse_record(old_text)
        as_it_waited.id = task.id
        limits.remove_waiting(as_it_waited)
        limits.push_by_age(task, entries[i])
      end
    end
  end)
end

local function sweep_waiting_task(id)
  -- Skip members of ZSET due that are longer than a task ID. They are other timers, such as
  -- timeouts.
  local task = #id == LENGTH.ID and load_entry(id)
  if task and (task.state == STATE.SCHEDULED or task.state == STATE.WAITING) then declare(task) end
end

local function sweep_flow(flow, state)
  return walk_backwards('LLEN', 'LRANGE', KEYS[1] .. 'flow:' .. flow .. ':ids', state, function(ids)
    for _, id in ipairs(ids) do
      sweep_waiting_task(id)
    end
  end)
end

local STAGES = {
  { command = 'SSCAN', key = 'queues', each = sweep_queue, reply = 'ready' },
  { command = 'SSCAN', key = 'limits-with-waiting', each = sweep_limit, reply = 'ready' },
  { command = 'ZSCAN', key = 'due', each = sweep_waiting_task, reply = 'waiting' },
  { command = 'ZSCAN', key = 'waiting', each = sweep_waiting_task, reply = 'waiting' },
  { command = 'ZSCAN', key = 'flows:open', each = sweep_flow, reply = 'waiting' },
}

local function sweep()
  local position = read_cursor(redis.call('GET', position_key))
  for number = position.stage or 1, #STAGES do
    local stage = STAGES[number]
    if scan_members(stage.command, KEYS[1] .. stage.key, position, stage.each) then
      position.stage = number
      redis.call('SET', position_key, cjson.encode(position))
      return stage.reply
    end
    position = {}
  end
  redis.call('UNLINK', names_key, position_key)
  return 'done'
end

-- Use pcall, so that the counters of tasks that were already moved are written even if the sweep
-- fails halfway, for example on a key of the wrong type.
local has_succeeded, reply = pcall(sweep)
write_counters()
write_events()
if not has_succeeded then error(reply, 0) end
return reply
