--[[
tasks/purge_queue: cancels the ready and scheduled tasks of a queue, a batch a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     its name
ARGV[2]  limit     how many at most, 1 to 1000

Returns  {cancelled, more}  more: 1 when the call should be repeated

Running tasks continue. Tasks that wait for others, or are suspended, are in no queue yet and stay.
]]
--- @include lib/clock
--- @include lib/record
--- @include lib/event
--- @include lib/queue
--- @include lib/ready_lists
--- @include lib/ready_index
--- @include lib/all_ready_lists
--- @include lib/make_ready
--- @include lib/finalize_task
--- @include lib/promote
local name, limit, cancelled = ARGV[1], tonumber(ARGV[2]), 0
redis.call('PERSIST', KEYS[1] .. 'lease')

local function cancel(id, state)
  local task = load_record(id)
  if not task or task.state ~= state or task.queue ~= name then return end
  remove_from_backlog(task)
  end_task(task, 'c', reason_json('cancelled', 'its queue was purged'), 'purged')
  cancelled = cancelled + 1
end

local function cancel_ready(list)
  local key = KEYS[1] .. 'ready:' .. name .. ':' .. list
  while cancelled < limit do
    local entry = redis.call('LPOP', key)
    if not entry then return remove_from_ready_index(name, list) end
    cancel(string.sub(entry, 1, 22), 'q')
  end
end

-- Cancels tasks that wait for a limit; those of other queues may be among them.
local function cancel_limit_waiting(slot)
  local at = 0
  while cancelled < limit do
    local entries = redis.call('ZRANGE', KEYS[1] .. 'limit-waiting:' .. slot, at, at + 199)
    if #entries == 0 then return end
    local before = cancelled
    for _, entry in ipairs(entries) do
      if cancelled < limit then cancel(string.sub(entry, 1, 22), 'q') end
    end
    at = at + #entries - (cancelled - before)
  end
end

for _, slot in ipairs(redis.call('SMEMBERS', KEYS[1] .. 'limits-with-waiting')) do cancel_limit_waiting(slot) end
while cancelled < limit do
  local lists = ready_lists_of(name, limit)
  if #lists == 0 then break end
  for _, list in ipairs(lists) do cancel_ready(list) end
end
local at = 0
while cancelled < limit do
  local ids = redis.call('ZRANGE', KEYS[1] .. 'due', at, at + 199)
  if #ids == 0 then break end
  local before = cancelled
  for _, id in ipairs(ids) do
    if #id == 22 and cancelled < limit then cancel(id, 'd') end
  end
  at = at + #ids - (cancelled - before)
end
flush_changes()
return { cancelled, cancelled >= limit and 1 or 0 }
