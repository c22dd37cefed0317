--[[
tasks/set_queue_options: changes a queue's settings, also for the tasks that are in it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     its name
ARGV[2]  paused    1 or 0; "" keeps the current value, here and below
ARGV[3]  strict    1 or 0: whether only the priority counts, or also the age
ARGV[4]  high      tasks at which the queue is full, 0 = no limit
ARGV[5]  low       tasks at which it takes more again
ARGV[6]  max_bytes bytes, 0 = no limit
ARGV[7]  fair      1 or 0: whether tenants take turns, or the oldest task is next
ARGV[8]  shards    how many the namespace has
ARGV[9]  cursor    "" to begin; then what the call before returned, and the other settings are ignored

Returns  {cursor, {field, value, ...}}  the queue as it is now, once the cursor is ""

A new order is applied to the ready lists a page a call. The field `reorder` holds the state of that walk, see
lib/pages, so that any later call completes it.
]]
--- @include lib/layout
--- @include shards/lib/backlog_share
--- @include tasks/lib/ready_lists
--- @include tasks/lib/ready_index
--- @include lib/pages
local name = ARG.queue
local function given(at)
  return ARG.cursor == '' and ARGV[at] or ''
end
local key = KEYS[1] .. 'queue:' .. name
local before = get_queue_settings(name)
local values =
  { before.paused and 1 or 0, before.strict and 1 or 0, before.high, before.low, before.max_bytes }
for i = 1, 5 do
  if given(i + 1) ~= '' then values[i] = given(i + 1) end
  values[i] = string.format('%.0f', values[i])
end
-- first, as Redis allows it at maxmemory: an operator must be able to act when Redis is full
redis.call('PERSIST', key)
local unfair = given(7) == '' and before.unfair or given(7) == '0'
redis.call('HSET', key, 'settings', table.concat(values, ' ') .. (unfair and ' 1' or ''))
redis.call('SADD', KEYS[1] .. 'queues', name)
if ARG.shards ~= '1' and given(4) .. given(6) ~= '' then -- the next producer divides the new bounds
  set_share(name, (get_share(name) or { version = 0 }).version + 1, 0, 0, 0)
end
settings_cache = {}
local settings = get_queue_settings(name)
local index, stored = KEYS[1] .. 'ready-index:' .. name, redis.call('HGET', key, 'reorder')
local state, turns_change = read_cursor(stored), unfair ~= (before.unfair or false)
if turns_change or settings.strict ~= before.strict then
  state, stored = { turns = state.turns or turns_change }, true
end
local stopped = stored
  and scan_members('ZSCAN', index, state, function(list, tenants)
    local fair_key = state.turns
      and string.sub(list, -1) == '~'
      and KEYS[1] .. 'fair:' .. name .. ':' .. list
    if
      fair_key
      and scan_members('ZSCAN', fair_key, tenants, function(tenant)
        get_fairness().reset_pass(name, list, tenant)
      end)
    then
      return true
    end
    update_ready_index(name, list)
    spend_work(2.5)
  end)
if stopped then
  redis.call('HSET', key, 'reorder', cjson.encode(state))
else
  redis.call('HDEL', key, 'reorder')
end
if not settings.paused and ARG.cursor == '' then
  local LISTS_MAX = 32
  local lists = redis.call('ZRANGE', index, 0, LISTS_MAX - 1)
  for _, list in ipairs(lists) do
    wake_workers(name, list, 8)
  end
  if #lists == LISTS_MAX then add_markers(name, '*', 400) end -- every worker of the queue waits for these too
end
wake_producers(name, settings)
return { stopped and 'more' or '', stopped and {} or redis.call('HGETALL', key) }
