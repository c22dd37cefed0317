--[[
tasks/recount_queue: counts small queues in one call, and corrects wrong counters.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" for any other caller
ARGV[2]  mode      "repair" to correct wrong counters, or "look" to only report them
ARGV[3...] queues  up to 100 queue names

Returns  {large, problems, handled}
         large     the queues that could not be counted within ENTRIES_MAX entries. Count them with
                   tasks/count_queue_page
         problems  pairs of a queue name and a description of a wrong counter
         handled   how many queues were examined (at least one). Call again for the rest

Each counter is checked by itself: the running tasks of a large queue can be counted even if the
ready ones cannot.
]]
--- @import stale_epoch_error from lib/epoch
--- @import each_in_state, each_ready from tasks/lib/count_queue
--- @import task_bytes from tasks/lib/make_ready
--- @import begin_audit, findings from tasks/lib/repair
--- @import repair_counters from tasks/lib/repair_counters

local ENTRIES_MAX = 300
local QUEUES_MAX = 25
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
begin_audit(ARG.epoch, ARG.mode)
local entries_left = ENTRIES_MAX

local function fits(amount)
  if amount > entries_left then return false end
  entries_left = entries_left - amount
  return true
end

local function sums_of(key, state)
  if not fits(redis.call('ZCARD', KEYS[1] .. key)) then return nil end
  local sums = {}
  each_in_state(redis.call('ZRANGE', KEYS[1] .. key, 0, -1), state, function(task)
    local sum = sums[task.queue] or { amount = 0, bytes = 0 }
    sum.amount = sum.amount + 1
    sum.bytes = sum.bytes + task_bytes(task)
    sums[task.queue] = sum
  end)
  return sums
end

-- Returns the members of a ZSET, or nil if there are too many.
local function members_of(key)
  return fits(redis.call('ZCARD', KEYS[1] .. key)) and redis.call('ZRANGE', KEYS[1] .. key, 0, -1)
    or nil
end

-- Returns the tasks that wait for a limit as queue -> id -> bytes, or nil if there are too many.
local function waiting_for_limits()
  if not fits(redis.call('SCARD', KEYS[1] .. 'limits-with-waiting')) then return nil end
  local by_queue = {}
  for _, limiter in ipairs(redis.call('SMEMBERS', KEYS[1] .. 'limits-with-waiting')) do
    local entries = members_of('limit-waiting:' .. limiter)
    if not entries then return nil end
    each_in_state(entries, STATE.READY, function(task)
      by_queue[task.queue] = by_queue[task.queue] or {}
      by_queue[task.queue][task.id] = task_bytes(task)
    end)
  end
  return by_queue
end

-- Returns the number and size of a queue's ready tasks, or nil if there are too many. `sizes` maps
-- IDs to bytes for the queue's tasks that wait for a limit.
local function ready_of(queue, sizes)
  local lists = members_of('ready-index:' .. queue)
  if not lists then return nil end
  for _, list in ipairs(lists) do
    local tenants = { '' }
    if string.sub(list, -1) == '~' then tenants = members_of('fair:' .. queue .. ':' .. list) end
    if not tenants then return nil end
    for _, tenant in ipairs(tenants) do
      local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list .. tenant
      if not fits(redis.call('LLEN', key)) then return nil end
      each_ready(redis.call('LRANGE', key, 0, -1), function(id, size)
        sizes[id] = size
      end)
    end
  end
  local sum = { amount = 0, bytes = 0 }
  for _, size in pairs(sizes) do
    sum.amount = sum.amount + 1
    sum.bytes = sum.bytes + size
  end
  return sum
end

local NONE = { amount = 0, bytes = 0 }
local running = sums_of('lease', STATE.RUNNING)
local scheduled = sums_of('due', STATE.SCHEDULED)
local parked = waiting_for_limits()
local large = {}

-- Corrects a queue's counters for the states that had few enough tasks to count. Returns whether
-- the ready, scheduled and running tasks were all counted.
local function repair_queue(queue, ready)
  local actual = {}
  if ready then actual.ready = ready.amount end
  if running then actual.running = (running[queue] or NONE).amount end
  if scheduled then
    local later = scheduled[queue] or NONE
    actual.scheduled = later.amount
    if ready then actual.bytes = ready.bytes + later.bytes end
  end
  repair_counters(queue, actual)
  return ready and scheduled and running
end

local handled = 0
for i = ARG_INDEX.queues, #ARGV do
  local queue = ARGV[i]
  local ready = parked and ready_of(queue, parked[queue] or {})
  -- If the ready tasks could not be counted, leave this queue to the next call. The queue is not
  -- necessarily large, since earlier queues may have used up `entries_left`.
  if handled > 0 and parked and not ready then break end
  if not repair_queue(queue, ready) then large[#large + 1] = queue end
  handled = handled + 1
  if handled == QUEUES_MAX then break end
end
return { large, findings, handled }
