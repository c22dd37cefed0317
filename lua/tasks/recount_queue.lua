--[[
tasks/recount_queue: counts small queues in one step, and corrects wrong counters.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for a caller that does not lead
ARGV[2]  mode      repair | look, as in tasks/repair_inconsistency
ARGV[3...]         queues, at most 100

Returns  {{queue, ...}, {queue, problem, ...}}
         first   queues that were not counted completely, because more than ENTRIES_MAX entries would have been
                 read: ask for one alone; if it is named again, count it with tasks/count_queue_page
         second  problems, as returned by tasks/repair_inconsistency

Each counter is checked by itself: the running tasks of a large queue can be counted even if the ready ones cannot.
]]
--- @include lib/clock
--- @include lib/epoch
--- @include lib/record
--- @include lib/event
--- @include lib/queue
--- @include lib/ready_lists
--- @include lib/all_ready_lists
--- @include lib/make_ready
--- @include lib/repair
--- @include lib/count_queue
--- @include lib/repair_counters
local ENTRIES_MAX = 2000
local refused = stale_epoch_error(ARGV[1])
if refused then return refused end
redis.call('PERSIST', KEYS[1] .. 'lease')
local left = ENTRIES_MAX

local function fits(amount)
  if amount > left then return false end
  left = left - amount
  return true
end

local function sums_of(key, state)
  if not fits(redis.call('ZCARD', KEYS[1] .. key)) then return nil end
  local sums = {}
  each_in_state(redis.call('ZRANGE', KEYS[1] .. key, 0, -1), state, function(task)
    local sum = sums[task.queue] or { amount = 0, bytes = 0 }
    sum.amount, sum.bytes = sum.amount + 1, sum.bytes + task_bytes(task)
    sums[task.queue] = sum
  end)
  return sums
end

local function ready_of(queue)
  local lists, entries = ready_lists_of(queue), 0
  for _, list in ipairs(lists) do
    entries = entries + redis.call('LLEN', KEYS[1] .. 'ready:' .. queue .. ':' .. list)
  end
  local slots = redis.call('SMEMBERS', KEYS[1] .. 'limits-with-waiting')
  for _, slot in ipairs(slots) do entries = entries + redis.call('ZCARD', KEYS[1] .. 'limit-waiting:' .. slot) end
  if not fits(entries) then return nil end
  local sum, seen = { amount = 0, bytes = 0 }, {}
  local function each(id, size)
    if seen[id] then return end
    seen[id] = true
    sum.amount, sum.bytes = sum.amount + 1, sum.bytes + size
  end
  for _, list in ipairs(lists) do
    each_ready(redis.call('LRANGE', KEYS[1] .. 'ready:' .. queue .. ':' .. list, 0, -1), each)
  end
  for _, slot in ipairs(slots) do
    each_waiting_for_limit(queue, redis.call('ZRANGE', KEYS[1] .. 'limit-waiting:' .. slot, 0, -1), each)
  end
  return sum
end

local NONE = { amount = 0, bytes = 0 }
local running, scheduled = sums_of('lease', 'r'), sums_of('due', 'd')
local large = {}
for i = 3, #ARGV do
  local queue = ARGV[i]
  local ready = ready_of(queue)
  local later = scheduled and (scheduled[queue] or NONE)
  repair_counters(queue, {
    ready = ready and ready.amount,
    scheduled = later and later.amount,
    running = running and (running[queue] or NONE).amount,
    bytes = ready and later and ready.bytes + later.bytes,
  })
  if not (ready and later and running) then large[#large + 1] = queue end
end
return { large, findings }
