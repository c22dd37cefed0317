--[[
tasks/remove_unused_queues: finds or removes queues that have been empty and unused for some time.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch
ARGV[2]  action    "find" reports the unused queues, and "remove" also removes them. "markers"
                   deletes a batch of the wake-up keys (marker:*) that removed queues left behind
ARGV[3]  unused_ms how long a queue must have been idle
ARGV[4]  subject   up to 100 space-separated queues that no worker serves. For "markers", pass the
                   cursor instead, or "" to begin

Returns  {cursor, queues}
         cursor    for the action "markers", the cursor for the next call, or "" when done
         queues    the given queues that are unused on this shard, or unknown to it

To detect activity, the script adds up the queue's counts of enqueued and ended tasks. The field
`unused` of queue:<name> stores "<since_ms> <sum>", and is rewritten whenever the sum has changed.

A queue with dead letters must not be removed, but dead letters are not indexed by queue. So if a
queue has ever had a failure, any dead letter from before <since_ms> prevents its removal. The
caller removes a queue only if all shards report it as unused. Removing it from only some shards
would lose part of its totals.
]]
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import spend_work, work_left from lib/work

local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')

-- Returns the sum of a queue's counts of enqueued and ended tasks, which changes whenever the queue
-- is used. Returns nil if the queue has unfinished tasks.
local function sum_if_empty(key)
  local current = redis.call('HMGET', key, 'waiting', 'scheduled', 'ready', 'running', 'suspended')
  for _, amount in ipairs(current) do
    if amount and amount ~= '0' then return nil end
  end
  local sum = 0
  local totals = redis.call('HMGET', key, 'failed', 'enqueued', 'succeeded', 'cancelled')
  for _, total in ipairs(totals) do
    sum = sum + (tonumber(total) or 0)
  end
  return sum
end

-- Deletes the ready lists of an empty queue. The lists can still exist, because a cancelled task's
-- entry stays until a worker pops it. Returns false if some lists are left for a later call.
local function delete_ready_lists(name)
  local index_key = KEYS[1] .. 'ready-index:' .. name
  while true do
    local list = redis.pcall('ZRANGE', index_key, 0, 0)[1]
    if not list then return true end
    if work_left() <= 0 then return false end
    local tenant = redis.pcall('ZPOPMIN', KEYS[1] .. 'fair:' .. name .. ':' .. list)[1]
    redis.call('UNLINK', KEYS[1] .. 'ready:' .. name .. ':' .. list .. (tenant or ''))
    if not tenant then redis.call('ZREM', index_key, list) end
    spend_work(4)
  end
end

local function is_unused(name)
  local key = KEYS[1] .. 'queue:' .. name
  local fields = redis.pcall('HMGET', key, 'settings', 'unused', 'failed')
  if fields.err then return false end
  local settings, unused, failed = unpack(fields)
  if settings then return false end
  local sum = sum_if_empty(key)
  if not sum or redis.call('EXISTS', KEYS[1] .. 'weights:' .. name) == 1 then return false end
  if redis.call('SISMEMBER', KEYS[1] .. 'queues', name) == 0 then return true end

  local since, sum_then = string.match(unused or '', '^(%d+) (%S+)$')
  if sum_then ~= string.format('%.0f', sum) then
    redis.call('HSET', key, 'unused', string.format('%.0f %.0f', now, sum))
    return false
  end
  if now - since < tonumber(ARG.unused_ms) then return false end
  local may_have_dead_letters = failed
    and redis.call('ZCOUNT', KEYS[1] .. 'dead', '-inf', since) > 0
  return not may_have_dead_letters
end

-- Returns whether "<queue>:<route>" belongs to a known queue. Names may contain colons, so every
-- split is tried.
local function has_queue(rest)
  for at in string.gmatch(rest, '():') do
    if redis.call('SISMEMBER', KEYS[1] .. 'queues', string.sub(rest, 1, at - 1)) == 1 then
      return true
    end
  end
end

if ARG.action == 'markers' then
  local prefix = KEYS[1] .. 'marker:'
  local cursor = ARG.subject == '' and '0' or ARG.subject
  local page = redis.call('SCAN', cursor, 'MATCH', prefix .. '*', 'COUNT', '250')
  for _, key in ipairs(page[2]) do
    if not has_queue(string.sub(key, #prefix + 1)) then redis.call('UNLINK', key) end
  end
  return { page[1] == '0' and '' or page[1], {} }
end
local unused = {}
for name in string.gmatch(ARG.subject, '[^ ]+') do
  if is_unused(name) and delete_ready_lists(name) then unused[#unused + 1] = name end
end
for _, name in ipairs(ARG.action == 'remove' and unused or {}) do
  redis.call('SREM', KEYS[1] .. 'queues', name)
  redis.call('UNLINK', KEYS[1] .. 'queue:' .. name)
end
return { '', unused }
