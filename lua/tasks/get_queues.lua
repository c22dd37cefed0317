--[[
tasks/get_queues: returns the settings and counters of queues, as many as lib/work allows.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] queues  at most 100

Returns  {{field, value, ...}, oldest_ready_ms, oldest_id, ...} for the first of these queues, and
         for one at least
         fields           see tasks/lib/queue; false when the shard does not know the queue
         oldest_ready_ms  for how long the oldest task has been ready, -1 when none is
         oldest_id        that task; "" if the entries that were looked at belong to tasks that have
                          moved on

Only the LISTS_MAX ready lists of a queue that come first, and the one that comes last, are looked
at. So with more task names or tenants than that, the age can be too low.
]]
--- @include lib/clock
--- @include lib/work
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

-- Returns since when the oldest task at the head of a list is ready, and its id. A task that was
-- resumed or given back stands before older ones, and an entry may belong to a task that has moved
-- on: the first line of the record tells.
local function ready_since(key)
  local oldest, moment, id
  for _, entry in ipairs(call('LRANGE', key, 0, ENTRIES_MAX - 1)) do
    moment = tonumber(
      #entry > LENGTH.ID and string.sub(entry, LENGTH.ID + 1, LENGTH.ID + LENGTH.TIME)
        or string.sub(entry, 1, LENGTH.TIME),
      32
    ) or now
    spend_work(5)
    -- Only the first line, since the arguments may be large. See tasks/lib/record.
    local status =
      redis.pcall('GETRANGE', KEYS[1] .. 't:' .. string.sub(entry, 1, LENGTH.ID), 0, 63)
    if type(status) == 'string' and string.sub(status, 1, 1) == STATE.READY then
      local since = tonumber(
        string.match(status, '^' .. STATE.READY .. '%d+ %d+ %d+ %d+ ([1-9]%d*) ') or moment
      )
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
  -- which the client cannot read
  if fields.err then fields = { 'ready', 'a key of another type' } end
  spend_work(10)
  local is_known = #fields > 0 or call('SISMEMBER', KEYS[1] .. 'queues', queue) == 1
  reply[#reply + 1] = is_known and fields
  local age, oldest_id = oldest_ready(queue, fields)
  reply[#reply + 1] = age
  reply[#reply + 1] = oldest_id
  if work_left <= 0 then break end
end
return reply
