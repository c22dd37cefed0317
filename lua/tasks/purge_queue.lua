--[[
tasks/purge_queue: cancels the ready and scheduled tasks of a queue, in pages.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     the queue name
ARGV[2]  limit     the maximum number of tasks per call, 1 to 1000
ARGV[3]  cursor    "" to begin, then the cursor from the previous reply, which is "" when done

Returns  {cursor, {cancelled}}, where `cancelled` is the number of tasks that this call cancelled.
         {"", {cancelled}, 1} if the purge stopped early, because Redis is full and too many on_end
         hooks of cancelled tasks have yet to run.

Running tasks, suspended tasks and tasks that wait for dependencies are not cancelled. Scheduled
tasks, and tasks that wait for a limit, are found by scanning indexes that all queues share. The
scan stops once the queue's counters show that no such tasks are left.

The arguments of the cancelled tasks are deleted; see tasks/lib/delete_arguments. That frees little
memory for small tasks. So once a purge has found Redis nearly full, it deletes their records too.
]]
--- @once
--- @include lib/memory_use
--- @include tasks/lib/record
--- @include tasks/lib/queue
--- @include tasks/lib/ready_lists
--- @include tasks/lib/ready_index
--- @include tasks/lib/finalize_task
local SCAN_PAGE = 100
-- The work charged for examining a task. Cancelling a task costs 1, and `limit` is the budget.
local LOOK_COST = 0.1
-- The work charged for reading a ready list or a scan page, even an empty one.
local LIST_COST = 0.5
-- The purge stops if this many on_end hooks are pending while memory use is above
-- FILL_LEVEL.RESERVE. That many hook tasks take a few megabytes.
local WAITING_HOOKS_MAX = 10000
local LIMITERS = 'limits-with-waiting'
local name = ARG.queue
local left = tonumber(ARG.limit) -- the work that this call may still do
local cancelled = {}
local has_added_hooks = false
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')

-- Cancels a task after checking its record, since index entries may be stale or from other queues.
local function cancel(id, state)
  local task = load_record(id)
  if not task or task.state ~= state or task.queue ~= name then return end
  remove_from_backlog(task)
  add_flag(task, FLAG.QUEUE_PURGED)
  drop_task(task, STATE.CANCELLED, 'cancelled', 'its queue was purged', 'purged')
  cancelled[#cancelled + 1] = id
  if string.find(task.options, END_NOTICE.HEADER, 1, true) then has_added_hooks = true end
  left = left - 1
end

local function purge_ready_lists()
  while left > 0 do
    local list = redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. name, 0, 0)[1]
    if not list then return end
    -- A name that ends with "~" stands for several ready lists, one per tenant.
    local is_for_tenants = string.sub(list, -1) == '~'
    if is_for_tenants then
      local tenant = redis.call('ZRANGE', KEYS[1] .. 'fair:' .. name .. ':' .. list, 0, 0)[1]
      list = list .. (tenant or '')
    end
    local key = KEYS[1] .. 'ready:' .. name .. ':' .. list
    local before = #cancelled
    local entries = redis.call('LPOP', key, math.ceil(left)) or {}
    for _, entry in ipairs(entries) do
      cancel(string.sub(entry, 1, LENGTH.ID), STATE.READY)
    end
    if redis.call('EXISTS', key) == 0 then remove_from_ready_index(name, list) end
    local outdated = #entries - (#cancelled - before)
    left = left - LOOK_COST * outdated - LIST_COST
  end
end

local function has_any(counter)
  write_counters() -- Flush first, so that the counters reflect this call's cancellations.
  return (redis.call('HGET', KEYS[1] .. 'queue:' .. name, counter) or '0') ~= '0'
end

-- Cancels the queue's tasks on a page of a ZSET. Returns the next cursor, or nil at the
-- end.
local function purge_page(cursor, key, state)
  local page = redis.call('ZSCAN', KEYS[1] .. key, cursor, 'COUNT', SCAN_PAGE)
  local ids = {}
  local keys = {}
  for i = 1, #page[2], 2 do
    -- Extract the task ID from the member, except in ZSET due. There, a member that is longer than
    -- an ID is another kind of timer, such as a timeout. Used whole, it matches no record and is
    -- skipped.
    local id = state == STATE.READY and string.sub(page[2][i], 1, LENGTH.ID) or page[2][i]
    ids[#ids + 1] = id
    keys[#keys + 1] = KEYS[1] .. 't:' .. id
  end
  for i, text in ipairs(#keys > 0 and redis.call('MGET', unpack(keys)) or {}) do
    if left <= 0 then return cursor end
    -- Most tasks here belong to other queues, so look for the queue name before parsing the record.
    local may_be_ours = text and string.find(text, '\n' .. name .. ' ', 1, true)
    if may_be_ours then cancel(ids[i], state) end
  end
  left = left - LOOK_COST * #ids
  return page[1] ~= '0' and page[1] or nil
end

-- Scans the next page of the index `key`, and cancels the queue's tasks on that page. Returns the
-- next cursor, or a false value when done.
--
-- If `key` is LIMITERS, the page lists limiters instead of tasks. Each limiter's index of waiting
-- tasks is then pushed onto the stack `places`, to be scanned later.
local function continue_scan(key, cursor, places)
  if key == 'due' then return has_any('scheduled') and purge_page(cursor, key, STATE.SCHEDULED) end
  if not has_any('ready') then return nil end
  if key ~= LIMITERS then return purge_page(cursor, key, STATE.READY) end
  local next_cursor, limiters =
    unpack(redis.call('SSCAN', KEYS[1] .. key, cursor, 'COUNT', SCAN_PAGE))
  for _, limiter in ipairs(limiters) do
    places[#places + 1] = '0 limit-waiting:' .. limiter
  end
  return next_cursor ~= '0' and next_cursor
end

local function free_memory(task, is_short_of_memory)
  local has_large_args = redis.call('EXISTS', KEYS[1] .. 'p:' .. task.id) == 1
  release_data(task)
  if not is_short_of_memory or has_large_args or option(task, OPTION.FLOW) then return end
  get_retention().delete(task.id)
  -- If the task never ran (its version is 2), save more memory by also deleting the tombstone that
  -- detects retried enqueues (see tasks/lib/mark_gone). A retried enqueue would then recreate the
  -- task, but the task would still run only once.
  --- @include tasks/lib/mark_gone
  if task.version == 2 then redis.call('HDEL', gone_marker(task.id)) end
end

local function free_cancelled_tasks(is_short_of_memory)
  for _, id in ipairs(cancelled) do
    local task = load_record(id)
    if task and has_ended(task) then free_memory(task, is_short_of_memory) end
  end
end

-- Decodes the purge's progress from the cursor. The result's field `places` is a stack of the
-- unfinished index scans, each as "<scan cursor> <key>".
local function read_progress()
  local progress = { places = { '0 ' .. LIMITERS, '0 due' } }
  if ARG.cursor ~= '' then progress = cjson.decode(ARG.cursor) end
  progress.is_short_of_memory = progress.is_short_of_memory or is_nearly_full()
  return progress
end

-- Returns whether the purge must stop so that on_end hooks can catch up. Each cancelled task with
-- hooks creates another task, so purging many small tasks could multiply Redis's memory use and get
-- the server killed.
local function is_too_far_ahead_of_hooks()
  if not has_added_hooks then return false end
  local waiting = redis.call('HGET', KEYS[1] .. 'queue:' .. END_NOTICE.QUEUE, 'ready')
  return tonumber(waiting or 0) >= WAITING_HOOKS_MAX and bytes_above(FILL_LEVEL.RESERVE) > 0
end

local progress = read_progress()
local places = progress.places
purge_ready_lists()
while left > 0 and #places > 0 do
  local cursor, key = string.match(table.remove(places), '^(%d+) (.*)$')
  cursor = continue_scan(key, cursor, places)
  -- Push an unfinished scan back onto the stack. The scan that lists the limiters goes to the
  -- bottom, so that the limiters found so far are purged first.
  if cursor then
    table.insert(places, key == LIMITERS and 1 or #places + 1, cursor .. ' ' .. key)
  end
  left = left - LIST_COST
end
-- Purge the ready lists again. Under an ordered limit, each task waits for the task before it. So a
-- cancellation above may have moved the next task into a ready list.
purge_ready_lists()
local has_more = #places > 0 or redis.call('EXISTS', KEYS[1] .. 'ready-index:' .. name) == 1
-- Notify the cancelled tasks' dependents first. Doing so needs the cancelled tasks' records, which
-- free_cancelled_tasks may delete.
propagate_completions()
free_cancelled_tasks(progress.is_short_of_memory)
flush_changes()
if has_more and is_too_far_ahead_of_hooks() then return { '', { #cancelled }, 1 } end
return { has_more and cjson.encode(progress) or '', { #cancelled } }
