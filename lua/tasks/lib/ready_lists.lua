--[[
tasks/lib/ready_lists: keeps ready tasks in lists that claims take from.

A *route* is a task name, plus "@<requirement>" if the task needs a role or capability. A queue has
one *ready list* for each priority and route: LIST ready:<queue>:<priority><route>.

A list entry is a task ID, which contains the task's creation time. If the task became ready later, or
its ID is ahead of Redis's clock, the time when it became ready is appended as 9 characters of
base32hex. Entries can be stale, for example after a cancellation, so always check the state in the
record.

ZSET ready-index:<queue> orders the lists, and a claim takes from the list with the lowest score
(its *rank*). The rank is the time when the list's first task became ready, minus a head start for
urgent priorities. So a low-priority task is overtaken for a while, but not forever. In a queue with
the setting `strict`, a higher priority always goes first.

Each tenant has its own lists, <priority><route>~<tenant>. The index has a single member for all
tenants of a priority and route, <priority><route>~. See tasks/lib/tenant_fairness.

Idle workers block on ZSET marker:<queue>:<route>. Each member (a *marker*) wakes one worker, and a
batch of tasks adds up to eight markers. A worker that would have to block on too many keys watches
the event stream instead. It also reads STREAM wakeups, which carries the wake-ups that have no
event. That stream exists only while there is such a worker.

coordq/work/claims/calls.py and coordq/fleet/demand/model.py parse the names of ready lists by
position.
]]
--- @import now from lib/clock
--- @import get_queue_settings from tasks/lib/queue

-- Returns when the task in a ready list entry became ready. This is the timestamp appended to the
-- ID if there is one, and otherwise the creation time within the ID.
local function ready_ms_of(entry)
  local offset = #entry > LENGTH.ID and LENGTH.ID or 0
  return tonumber(string.sub(entry, offset + 1, offset + LENGTH.TIME), 32) or 0
end

-- Returns the index score for a ready list that begins with `entry`. Claims take from the list with
-- the lowest score first.
local function ready_rank(entry, list, strict)
  local moment = ready_ms_of(entry)
  -- A time from a clock that was ahead would hold up the whole list until that time has come.
  if moment - now > CLOCK.STEP_MIN_MS then moment = now end
  local priority = string.sub(list, 1, 1)
  -- With strict priorities, sort by priority first and by time second. Timestamps stay below 2^45,
  -- so they never outweigh a difference in priority.
  if strict then return string.format('%d', tonumber(priority) * 2 ^ 45 + moment) end
  local head_start_minutes = 0
  if priority == '0' then head_start_minutes = 60 end -- '0' is critical priority.
  if priority == '1' then head_start_minutes = 10 end -- '1' is high priority.
  if priority == '3' then head_start_minutes = -10 end -- '3' is low priority.
  return string.format('%d', moment - head_start_minutes * 60000)
end

-- Updates a ready list's score in the queue's index. `first` is the list's first entry. Without
-- `first`, the list is empty and is removed from the index.
local function rank_list(queue, list, first)
  local key = KEYS[1] .. 'ready-index:' .. queue
  if not first then return redis.call('ZREM', key, list) end
  redis.call('ZADD', key, ready_rank(first, list, get_queue_settings(queue).strict), list)
end

-- Returns a ready list's route, which is its name without the priority and tenant.
local function route_of(list)
  local cut = string.find(list, '~', 1, true)
  return string.sub(list, 2, cut and cut - 1)
end

-- Returns whether the caller can run the tasks in a ready list. The list's name is a priority digit
-- and a route, followed by "~" if the tasks have tenants.
local function serves(served, list)
  return string.find(served, ' ' .. string.sub(list, 2) .. ' ', 1, true)
    or string.sub(list, -1) == '~'
      and string.find(served, ' ' .. string.sub(list, 2, -2) .. ' ', 1, true)
end

-- Returns how many of the `wanted` tasks a claim takes from the best list, before it chooses the
-- best list again.
local function turn_size(wanted, has_other_lists)
  return has_other_lists and wanted > LENGTH.TURN_MAX and LENGTH.TURN_MAX or wanted
end

-- Wakes `amount` idle workers that can run `route`, a task name with any requirements.
--
-- Most workers block on the route's marker key. The others watch the event stream, and get a
-- separate wake-up message. Set `has_event` to skip that message if the caller writes an event that
-- wakes them anyway.
local function add_markers(queue, route, amount, has_event)
  local markers = {}
  for i = 1, amount do
    markers[2 * i - 1], markers[2 * i] = '0', string.format('%d', i)
  end
  redis.call('ZADD', KEYS[1] .. 'marker:' .. queue .. ':' .. route, unpack(markers))
  if has_event then return end
  redis.pcall(
    'XADD',
    KEYS[1] .. 'wakeups',
    'NOMKSTREAM',
    'MAXLEN',
    '~',
    '1000',
    '*',
    ENTRY_FIELD.EVENTS,
    'wakeup ' .. queue .. ' - \n'
  )
end

local function wake_workers(queue, list, entries, has_event)
  local MARKERS_MAX = 8
  add_markers(queue, route_of(list), math.min(entries, MARKERS_MAX), has_event)
end

return {
  ready_ms_of = ready_ms_of,
  ready_rank = ready_rank,
  rank_list = rank_list,
  route_of = route_of,
  serves = serves,
  turn_size = turn_size,
  add_markers = add_markers,
  wake_workers = wake_workers,
}
