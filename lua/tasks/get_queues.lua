--[[
tasks/get_queues: returns the settings and counters of queues.

To keep the call short, the reply may cover only the first few queues, but always at least one.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] queues  up to 100 queue names

Returns  a flat list with three values for each queue:
         fields           the contents of the queue's HASH (see tasks/lib/queue), or nil if the
                          shard does not know the queue
         oldest_ready_ms  how long the oldest ready task has waited, or -1 if no task is ready
         oldest_id        that task's ID, or "" if it could not be determined

Only a queue's first LISTS_MAX ready lists and its last list are examined. Each task name or tenant
has its own list, so oldest_ready_ms can be too low in a queue with many names or tenants.
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work
--- @import load_head from tasks/lib/record

local LISTS_MAX = 50
local ENTRIES_MAX = 4

local function call(...)
  spend_work(5)
  return redis.call(...)
end

local function ready_lists(queue)
  local key = KEYS[1] .. 'ready-index:' .. queue
  local lists = {}
  local ranked = call('ZRANGE', key, 0, LISTS_MAX - 1)
  if #ranked == LISTS_MAX then table.insert(ranked, 2, call('ZRANGE', key, -1, -1)[1]) end
  for _, list in ipairs(ranked) do
    if #lists > LISTS_MAX then break end
    -- A name that ends with "~" stands for a group of ready lists, one for each tenant.
    if string.sub(list, -1) == '~' then
      local tenants =
        call('ZRANGE', KEYS[1] .. 'fair:' .. queue .. ':' .. list, 0, LISTS_MAX - #lists)
      for _, tenant in ipairs(tenants) do
        lists[#lists + 1] = list .. tenant
      end
    else
      lists[#lists + 1] = list
    end
  end
  return lists
end

-- Finds the oldest task among the first few entries of a ready list. Returns when that task became
-- ready, and its ID. Reading only the first entry is not enough: it may be stale, or belong to a
-- resumed or released task that was put ahead of older tasks.
local function ready_since(key)
  local oldest, moment, id
  for _, entry in ipairs(call('LRANGE', key, 0, ENTRIES_MAX - 1)) do
    local offset = #entry > LENGTH.ID and LENGTH.ID or 0
    moment = tonumber(string.sub(entry, offset + 1, offset + LENGTH.TIME), 32) or now
    spend_work(5)
    local task = load_head(string.sub(entry, 1, LENGTH.ID))
    if task and task.state == STATE.READY then
      local since = task.since ~= '0' and tonumber(task.since) or moment
      if not oldest or since < oldest then
        oldest = since
        id = string.sub(entry, 1, LENGTH.ID)
      end
      if since == moment then break end
    end
  end
  return oldest or moment, id
end

local function oldest_ready(queue, fields)
  local age = -1
  local oldest_id = ''
  local ready = 0
  for at = 1, #fields, 2 do
    if fields[at] == 'ready' then ready = tonumber(fields[at + 1]) or 0 end
  end
  for _, list in ipairs(ready > 0 and ready_lists(queue) or {}) do
    local since, id = ready_since(KEYS[1] .. 'ready:' .. queue .. ':' .. list)
    if since and math.max(0, now - since) > age then
      age = math.max(0, now - since)
      oldest_id = id or ''
    end
  end
  return age, oldest_id
end

local reply = {}
for _, queue in ipairs(ARGV) do
  local fields = redis.pcall('HGETALL', KEYS[1] .. 'queue:' .. queue)
  -- If the key has the wrong type, return a non-numeric counter, so that the client notices the
  -- damage when it parses the reply.
  if fields.err then fields = { 'ready', 'a key of another type' } end
  spend_work(10)
  local is_known = #fields > 0 or call('SISMEMBER', KEYS[1] .. 'queues', queue) == 1
  reply[#reply + 1] = is_known and fields
  local age, oldest_id = oldest_ready(queue, fields)
  reply[#reply + 1] = age
  reply[#reply + 1] = oldest_id
  if work_left() <= 0 then break end
end
return reply
