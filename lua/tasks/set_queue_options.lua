--[[
tasks/set_queue_options: changes a queue's settings, which also apply to its existing tasks.

Pass "" for any setting that should keep its current value.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     the queue name
ARGV[2]  paused    1 to pause the queue, or 0 to resume it
ARGV[3]  strict    1 to always run higher priorities first, or 0 to let a task that has waited long
                   enough go before tasks of a higher priority
ARGV[4]  high      the number of tasks at which the queue is full, or 0 for no limit
ARGV[5]  low       the number of tasks at which blocked producers are woken
ARGV[6]  max_bytes the size at which the queue is full, or 0 for no limit
ARGV[7]  fair      1 if tenants take turns, or 0 if the oldest task goes first
ARGV[8]  shards    the number of shards in the namespace
ARGV[9]  cursor    "" to begin, then the value from the previous reply. The settings are applied
                   only in the first call

Returns  {cursor, fields}. Call again until `cursor` is "". In that last reply, `fields` is the
         contents of the queue's HASH (see tasks/lib/queue).

Changing `strict` or `fair` means reordering the queue's ready lists, which may take several calls.
The field `reorder` of queue:<name> stores the progress, so any later call can finish the job.
]]
--- @once
--- @guard layout_error from lib/layout
--- @import read_cursor, scan_members from lib/pages
--- @import spend_work from lib/work
--- @import get_share, set_share from shards/lib/backlog_share
--- @import wake_producers from tasks/lib/backlog
--- @import get_queue_settings from tasks/lib/queue
--- @import update_ready_index from tasks/lib/ready_index
--- @import add_markers, wake_workers from tasks/lib/ready_lists
--- @import tasks/lib/tenant_fairness as fairness

local queue = ARG.queue
local key = KEYS[1] .. 'queue:' .. queue
local index = KEYS[1] .. 'ready-index:' .. queue
local is_first_page = ARG.cursor == ''

-- Returns a setting's new value, as a string.
local function new_value(argument, current)
  local is_given = is_first_page and argument ~= ''
  return string.format('%.0f', is_given and argument or current)
end

-- Merges the script's arguments into the queue's current settings, `before`, and stores the result.
-- See tasks/lib/queue for the format of the field `settings`.
local function write_settings(before)
  local values = {
    new_value(ARG.paused, before.paused and 1 or 0),
    new_value(ARG.strict, before.strict and 1 or 0),
    new_value(ARG.high, before.high),
    new_value(ARG.low, before.low),
    new_value(ARG.max_bytes, before.max_bytes),
  }
  local is_unfair = new_value(ARG.fair, before.unfair and 0 or 1) == '0'
  if is_unfair then values[#values + 1] = '1' end
  local text = table.concat(values, ' ')
  if text == '0 0 0 0 0' then
    -- All settings are at their defaults, so delete the field. While the field exists, enqueues
    -- cannot use their fast path.
    redis.call('HDEL', key, 'settings')
  else
    redis.call('HSET', key, 'settings', text)
  end
  redis.call('SADD', KEYS[1] .. 'queues', queue)
  local has_new_bounds = is_first_page and (ARG.high ~= '' or ARG.max_bytes ~= '')
  if has_new_bounds and ARG.shards ~= '1' then
    -- Reset this shard's share of the capacity to 0. The next producer then finds no room, and
    -- divides the new capacity among the shards; see shards/backlog_share.
    local share = get_share(queue) or { version = 0 }
    set_share(queue, share.version + 1, 0, 0, 0)
  end
end

-- Recomputes the index scores of the next batch of ready lists. Returns true if more lists are
-- left.
local function reorder_page(state)
  return scan_members('ZSCAN', index, state, function(list, tenants)
    if state.turns and string.sub(list, -1) == '~' then
      local fair_key = KEYS[1] .. 'fair:' .. queue .. ':' .. list
      local stopped = scan_members('ZSCAN', fair_key, tenants, function(tenant)
        fairness.reset_pass(queue, list, tenant)
      end)
      if stopped then return true end
    end
    update_ready_index(queue, list)
    spend_work(2.5)
  end)
end

-- Starts reordering the queue's ready lists if `strict` or `fair` has changed, or continues an
-- unfinished reordering. Returns true if another call is needed.
local function reorder(before, after)
  local stored = redis.call('HGET', key, 'reorder')
  local state = read_cursor(stored)
  local turns_change = (after.unfair or false) ~= (before.unfair or false)
  if turns_change or after.strict ~= before.strict then
    state = { turns = state.turns or turns_change }
  elseif not stored then
    return false
  end
  local has_more = reorder_page(state)
  if has_more then
    redis.call('HSET', key, 'reorder', cjson.encode(state))
  else
    redis.call('HDEL', key, 'reorder')
  end
  return has_more
end

local function wake_all_workers()
  local LISTS_MAX = 32
  local lists = redis.call('ZRANGE', index, 0, LISTS_MAX - 1)
  for _, list in ipairs(lists) do
    wake_workers(queue, list, 8)
  end
  -- If the loop above may have missed some lists, also wake workers through the route "*", on which
  -- all of the queue's workers listen.
  if #lists == LISTS_MAX then add_markers(queue, '*', 400) end
end

local before = get_queue_settings(queue)
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', key)
write_settings(before)
local settings = get_queue_settings(queue, true)
local has_more = reorder(before, settings)
if is_first_page and not settings.paused then wake_all_workers() end
wake_producers(queue, settings, redis.call('HGET', key, 'wanted'))
if has_more then return { 'more', {} } end
return { '', redis.call('HGETALL', key) }
