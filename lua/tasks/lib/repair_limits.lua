--[[
tasks/lib/repair_limits: repairs which tasks hold slots or places of limits, and which wait.

Each function takes one slot or one task; of a very long set it looks at the first 250.
]]
--- @include limits/lib/limit_state
--- @include tasks/lib/repair
local LIMIT_ENTRIES_MAX = 250

-- Tasks that hold a slot are running, or will run again after a crash.
local function repair_limit_slots(slot)
  local holders = redis.call('ZRANGE', KEYS[1] .. 'slots:' .. slot, 0, LIMIT_ENTRIES_MAX - 1)
  for _, id in ipairs(holders) do
    local task = load_record(id)
    local has_permit = not task
      and zset_has('due', DUE.PERMIT_CHECK .. id)
      and get_limits().shared().load_permit(id)
    local is_active = task and (task.state == STATE.RUNNING or task.state == STATE.READY)
    local holds_slots = is_active and has_flag(task, FLAG.HOLDS_SLOTS)
    if not has_permit and not holds_slots then
      local what = 'it held a slot of limit ' .. slot .. ' without running'
      report_problem(id, task, what, 'freed', function()
        redis.call('ZREM', KEYS[1] .. 'slots:' .. slot, id)
        get_limits().wake(slot)
      end)
    end
  end
end

-- A task that holds slots must be listed by each of its limits that has slots.
local function repair_slot_holder(task)
  if not has_flag(task, FLAG.HOLDS_SLOTS) then return end
  if task.state == STATE.READY and not zset_has('due', DUE.KEPT_SLOTS .. task.id) then
    report_problem(task.id, task, 'its reserved limit slots had no expiry', 'expiry set', function()
      get_limits().keep_for_a_minute(task)
    end)
  end
  local is_known = false
  for _, slot in ipairs(get_limits().slots_of(task)) do
    is_known = is_known or zset_has('slots:' .. slot, task.id)
  end
  if is_known then return end
  for _, slot in ipairs(get_limits().slots_of(task)) do
    local limit = get_limits().get(slot)
    if limit and not limit.is_remote and limit.concurrency > 0 then
      local what = 'limit ' .. slot .. ' did not count its slot'
      report_problem(task.id, task, what, 'counted', function()
        redis.call(
          'ZADD',
          KEYS[1] .. 'slots:' .. slot,
          tonumber(string.sub(task.id, 1, LENGTH.TIME), 32) or 0,
          task.id
        )
      end)
    end
  end
end

-- Only unfinished tasks have a place in an ordered key. Another would block the key for ever.
local function repair_limit_order(slot)
  local key = KEYS[1] .. 'limit-order:' .. slot
  for _, id in ipairs(redis.call('ZRANGE', key, 0, LIMIT_ENTRIES_MAX - 1)) do
    local task = load_record(id)
    if not task or has_ended(task) then
      local what = 'it had a place in ordered key ' .. slot .. ' after its end'
      report_problem(id, task, what, 'removed', function()
        redis.call('ZREM', key, id)
        get_limits().wake(slot)
      end)
    end
  end
end

-- An unfinished task must have a place in its ordered key, unless a claim will refuse it.
local function repair_place(task)
  if not option(task, OPTION.LIMITS) then return end
  local order = get_limits().order()
  local slot, refusal = order.key_of(task)
  if not slot or refusal or order.has_place(task, slot) then return end
  local what = 'it had no place in ordered key ' .. slot
  report_problem(task.id, task, what, 'placed by its age', function()
    order.give_late_place(task, slot)
    get_limits().wake(slot)
  end)
end

local function repair_waiting_task(slot, entry)
  local id = string.sub(entry, 1, LENGTH.ID)
  local task = load_record(id)
  if task and task.state == STATE.READY then return true end
  local what = 'limit ' .. slot .. ' listed it, but it is not ready'
  report_problem(id, task, what, 'removed', function()
    redis.call('ZREM', KEYS[1] .. 'limit-waiting:' .. slot, entry)
  end)
  return false
end

-- Waiting tasks must be resumed by the end of another task, or by a due member.
local function repair_limit_waiting(slot)
  local first = nil
  for _, entry in
    ipairs(redis.call('ZRANGE', KEYS[1] .. 'limit-waiting:' .. slot, 0, LIMIT_ENTRIES_MAX - 1))
  do
    if repair_waiting_task(slot, entry) and not first then
      first = load_record(string.sub(entry, 1, LENGTH.ID))
    end
  end
  if not first then return end
  if redis.call('SISMEMBER', KEYS[1] .. 'limits-with-waiting', slot) == 0 then
    report_problem(slot, nil, 'a limit with waiting tasks was not indexed', 'indexed', function()
      redis.call('SADD', KEYS[1] .. 'limits-with-waiting', slot)
    end)
  end
  local room, later = get_limits().free_places(slot, first)
  if room == 0 and later >= get_limits().FOR_EVER or zset_has('due', DUE.LIMIT_ROOM .. slot) then
    return
  end
  report_problem(slot, nil, 'tasks waiting for this limit had no wake-up time', 'woken', function()
    get_limits().wake(slot)
  end)
end
