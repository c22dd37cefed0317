--[[
tasks/lib/reroute: passes a task to workers that run a different code version.

If a worker cannot read a task's arguments, the task is *offered* to another code version. The task
is scheduled with a delay as usual, and is also added to ZSET reroute:<code version>. Workers with
that version claim it from there without waiting for the delay. If none does, the task becomes ready
for all workers when the delay ends.

An offer has the same score as the task has in ZSET due. If the scores differ, the offer is stale.
Losing an offer is harmless, so the key has a TTL.

Two other kinds of task are offered in a similar way:

- A held task is offered to each worker through ZSET held-offers:<worker>; see tasks/lib/hold.
- A task in a process's run cache is offered to that process through ZSET reroute:<process>; see
  run_cache/lib/reservation.

Two other modules name these keys. tasks/lib/plain_claim leaves its fast path if one exists, and
tasks/lib/grant_claims passes them to `take` and `take_held`. Those return tasks that are ready but
in no ready list, so the caller must claim each, or put it into a list or a limit's waiting set.
]]
--- @import now from lib/clock
--- @import add_event from lib/event
--- @import run_cache/lib/reservation as reservation
--- @import wake_process from tasks/lib/idle_peers
--- @import task_bytes from tasks/lib/make_ready
--- @import change_counter, get_queue_settings from tasks/lib/queue
--- @import add_markers from tasks/lib/ready_lists
--- @import add_flag, enter_state, has_flag, load_record, save_record from tasks/lib/record

local reroute = {}
local OFFERS_KEPT_MS = 60000

-- Adds a newly scheduled task to the ZSET `key`, from which selected workers may claim it before
-- its delay ends. Returns a true value on success.
local function add_offer(key, task, delay_ms)
  -- Use pcall, so that a key of the wrong type cannot prevent the outcome from being stored.
  local added = redis.pcall('ZADD', key, string.format('%.0f', now + delay_ms), task.id)
  return type(added) == 'number' and redis.call('PEXPIRE', key, delay_ms + OFFERS_KEPT_MS)
end

-- Lets workers with another code version claim a newly scheduled task at once. `body` is the task's
-- error as JSON, whose field `rerouted_to` names that version.
function reroute.offer(task, delay_ms, body)
  local MARKERS_MAX = 8
  local code_version = string.match(body, '"rerouted_to":"(%x+)"')
  if not code_version then return end
  local key = KEYS[1] .. 'reroute:' .. code_version
  if not add_offer(key, task, delay_ms) then return end
  -- Idle workers also block on the marker of their code version; see tasks/lib/ready_lists. Unlike
  -- the marker of a task name, it must expire, since the version may never come back.
  local route = '#' .. code_version
  add_markers(task.queue, route, math.min(redis.call('ZCARD', key), MARKERS_MAX))
  local marker_key = KEYS[1] .. 'marker:' .. task.queue .. ':' .. route
  redis.call('PEXPIRE', marker_key, delay_ms + OFFERS_KEPT_MS)
end

-- Reserves a task for the process that has its run cached. The caller writes the record.
function reroute.reserve(task)
  reservation.create(task)
  add_flag(task, FLAG.CACHED)
  -- Set this flag even if the journal is empty. If the task is cancelled, the flag causes a replay
  -- in which the handler can clean up.
  add_flag(task, FLAG.HAS_JOURNAL)
end

-- Hands a task over to the process that has reserved it, because the task is in that process's run
-- cache. `process` is the calling process, which has popped the task from a ready list.
--
-- Returns the time at which the task becomes ready again if it is still unclaimed. Returns nil, and
-- does nothing, if no other process has reserved the task.
function reroute.hand_over(task, process)
  local found = reservation.get(task.id)
  if not found or found.process == process then return nil end
  local due_ms = now + reservation.TTL_MS
  enter_state(task, STATE.SCHEDULED)
  save_record(task)
  redis.call('ZADD', KEYS[1] .. 'due', string.format('%.0f', due_ms), task.id)
  change_counter(task.queue, 'ready', -1)
  change_counter(task.queue, 'scheduled', 1)
  add_event(task.id, 'handed-over', task, found.process)
  add_offer(KEYS[1] .. 'reroute:' .. found.process, task, reservation.TTL_MS)
  wake_process(found.process)
  return due_ms
end

local function may_take(task)
  return task.state == STATE.SCHEDULED and not get_queue_settings(task.queue).paused
end

local function take_scheduled(task)
  enter_state(task, STATE.READY)
  redis.call('ZREM', KEYS[1] .. 'due', task.id)
  save_record(task)
  change_counter(task.queue, 'scheduled', -1)
  change_counter(task.queue, 'ready', 1)
  add_event(task.id, 'ready', task)
  return task
end

-- Takes up to `amount` scheduled tasks that were set aside for the caller in the ZSET `key`. They
-- become ready without entering a ready list. Returns the tasks, whether there may be more, and the
-- remaining `room_bytes`.
function reroute.take(key, amount, room_bytes)
  local offers = redis.pcall('ZRANGE', key, 0, amount - 1, 'WITHSCORES')
  local tasks = {}
  for i = 1, #offers, 2 do
    if room_bytes <= 0 then break end
    local id = offers[i]
    redis.call('ZREM', key, id)
    local task = tonumber(redis.call('ZSCORE', KEYS[1] .. 'due', id)) == tonumber(offers[i + 1])
      and load_record(id)
    if task and may_take(task) then
      room_bytes = room_bytes - task_bytes(task)
      tasks[#tasks + 1] = take_scheduled(task)
    end
  end
  return tasks, #offers == 2 * amount or room_bytes <= 0, room_bytes
end

-- Like reroute.take, but for held tasks, which stay in the ZSET `key` when they are taken. A limit
-- may still delay a taken task, and another worker may then claim it. Keeping the entry ensures
-- that this worker gets to try the task later.
function reroute.take_held(key, amount, room_bytes)
  local PAGE = 25
  local tasks = {}
  local has_dropped = false
  for _, id in ipairs(redis.call('ZRANGE', key, 0, PAGE - 1)) do
    if #tasks == amount or room_bytes <= 0 then return tasks, true, room_bytes end
    local task = load_record(id)
    if task and has_flag(task, FLAG.HELD) then
      -- Move the task to the end of the ZSET, so that it does not block the tasks behind it.
      redis.call('ZADD', key, now, id)
      if may_take(task) then
        room_bytes = room_bytes - task_bytes(task)
        tasks[#tasks + 1] = take_scheduled(task)
      end
    else
      redis.call('ZREM', key, id)
      has_dropped = true
    end
  end
  return tasks, has_dropped or #tasks > 0, room_bytes
end

return reroute
