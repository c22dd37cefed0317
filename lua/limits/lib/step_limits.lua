--[[
limits/lib/step_limits: gives permits to the steps of running tasks, and queues the waiting steps.

Workers ask shard 0 for a permit before each attempt of a limited step, wherever its task is. Each
of the step's limits must have room for the step and for all steps that wait ahead of it, so that
small steps cannot starve a large one. The step waits in the queue of each limit that lacks room.

When there is room for a waiting step, the step is *invited*: the room is reserved briefly, and the
step is told to ask again. Its worker process polls for invitations. During a long wait, the worker
may *park* the step, which ends the task's run. An invitation then makes the task ready instead. A
step that does not respond in time leaves the queues. It keeps its rank (its sort order) for its
next request.

A *ticket* is the ID of a waiting step, and stays the same in all runs of its task. A permit has its
own ID for each attempt. Both end with the id of the task. A worker may crash without releasing
them, so the timer DUE.STEP_CHECK deletes the tickets of ended tasks and the permits of ended
claims.

A listener's model call waits like a step with the fence 0. In place of a task's ID, it has a random
ID of shard 0, and lives as long as its process renews the STRING call-holder:<id>.

A step's permit is a permission to start, like a task's. It covers all limiters of the step, and
counts as one of the permits of each concurrency limit for which the step has `needs_permit`.

  On shard 0
  STRING step:<ticket>            JSON of a waiting step, see below
  STRING step:<permit>            a running attempt, as JSON: fence, needs, granted_ms, is_counted
                                  (whether it counts against a concurrency limit)
  ZSET step-queue:<limiter>       "<ticket> <units> <needs_permit> <is_of_holder>" by rank, see
                                  `needs` of limits/start_step
  SET step-permits:<limiter>      the permits that count against its concurrency
  SET step-invitations:<process>  the tickets of a worker process's invited steps
  HASH waiting-steps:<id>         ticket -> the key of the step, for `coordq why`
  On the task's shard
  STRING step-turn:<id>           "parked <fence>", or "invited <fence>" once a step has room

A waiting step has the fields of limits/lib/step_deadlock, and these:

  fence          the fencing token of the run that requested the permit
  rank           the step's score in the queues; the lowest goes first
  entries        maps each limiter to the step's member of step-queue:<limiter>
  obstacle       the limiter with the longest wait
  process        the worker process that polls for the step; missing if the step is parked
  invited_ms     when the step was invited
  was_late       true if the step has missed an invitation
  keeps_turn_ms  until when the other limiters keep room for the step while it waits for `obstacle`
  kept_since_ms  when the other limiters began to keep that room; see has_patience
  patience_ms    the maximum time for which they may keep that room
]]
--- @import now, now_us from lib/clock
--- @import spend_work, work_left from lib/work
--- @import limits/lib/limit_state as limits
--- @import key, read_or_nil from limits/lib/limiter_keys
--- @import limits/lib/quota as quota
--- @import limits/lib/step_deadlock as deadlock
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import encode_ms from tasks/lib/make_ready
--- @import add_markers, ready_rank from tasks/lib/ready_lists
--- @import has_ended, load_record from tasks/lib/record

local PAGE = 40 -- how many of a limiter's first waiting steps are considered for a permit
local INVITED_MS = 1000 -- how long a limiter's capacity stays reserved for a woken step
-- Limiter A can reserve capacity for a step that still waits for limiter B. The reservation lasts
-- until this long after the expected end of that wait. The step must then ask again.
local KEPT_TURN_MS = 5000
-- A limiter only reserves capacity for a step if the step's other limiters will let the step
-- start within this time.
local NEXT_MAX_MS = 60000
-- During a long wait for a limit, a run normally ends and is replayed later. If a step has
-- already missed its turn once, its run instead stays in the worker, for waits of up to this
-- length.
local STAY_MAX_MS = 3600000
local HOLDER_CHECK_MS = 5000 -- how often to check that a concurrency permit is still in use
local CHECK_MS = 60000 -- how often to check for abandoned steps that hold no concurrency permit
local CALL_MS = 250 -- a low guess of how long a step holds a permit
local FRONT = 2 ^ 40 -- subtracted from a rank to move a step to the front of a queue
local NO_LIMIT = { rate = 0, concurrency = 0, quota = 0 }
local handlers = {}
local steps = { handlers = handlers }

local function id_of(name)
  return string.sub(name, -LENGTH.ID)
end

local function is_live_listener(name)
  return redis.call('EXISTS', key('call-holder:', id_of(name))) == 1
end

function steps.load(name)
  local is_json, step = pcall(cjson.decode, read_or_nil('GET', key('step:', name)) or '')
  return is_json and type(step) == 'table' and step or nil
end

local function save_step(name, step)
  redis.call('SET', key('step:', name), cjson.encode(step))
end

local function check_later(name, step)
  local at_ms = now + (step.is_counted and HOLDER_CHECK_MS or CHECK_MS)
  redis.call('ZADD', KEYS[1] .. 'due', string.format('%.0f', at_ms), DUE.STEP_CHECK .. name)
end

local function tell_task_shard(handler, name, fence)
  if not is_on_other_shard(id_of(name)) then return handlers[handler](name, fence) end
  send_to_shard(id_of(name), handler, name, fence)
end

local function tell_shard_0(handler, name, fence)
  if limits.is_shard_0 then return handlers[handler](name, fence) end
  send_to_shard(0, handler, name, fence)
end

-- The queues in which steps wait for a limiter --------------------------------------------------

local function format_entry(ticket, need)
  local units = need.units and string.format('%.6f', need.units) or '-'
  local words = { ticket, units, need.needs_permit and 1 or 0, need.is_of_holder and 1 or 0 }
  return table.concat(words, ' ')
end

local function parse_entry(entry)
  local ticket, units, needs_permit, is_of_holder = string.match(entry, '^(%w+) (%S+) (.) (.)$')
  return {
    ticket = ticket or '',
    units = tonumber(units or ''),
    needs_permit = needs_permit == '1',
    is_of_holder = is_of_holder == '1',
  }
end

local function enter_queue(ticket, step, need)
  step.entries[need.limiter] = format_entry(ticket, need)
  redis.call('ZADD', key('step-queue:', need.limiter), need.rank, step.entries[need.limiter])
  redis.call('SADD', KEYS[1] .. 'limits-with-waiting', need.limiter)
  limits.note_step(need.limiter)
end

-- Removes a step from all its limiters' queues, and returns its former queue entries. The caller
-- must save the step.
local function leave_queues(step)
  local entries = step.entries or {}
  for limiter, entry in pairs(entries) do
    redis.pcall('ZREM', key('step-queue:', limiter), entry)
    if not limits.clean_up_if_empty(limiter) or limits.first_step_rank(limiter) then
      limits.wake_at(limiter, now)
    end
  end
  step.entries = {}
  step.invited_ms = nil
  return entries
end

local function add_to_sum(sum, need)
  sum.starts = sum.starts + 1
  sum.permits = sum.permits + (need.needs_permit and 1 or 0)
  sum.units = sum.units + (need.units or 0)
end

-- Returns the total starts, permits and units needed by the steps ahead of `rank`. With more than
-- PAGE steps, the totals are extrapolated.
local function needs_ahead(limiter, rank)
  local sum = { starts = 0, permits = 0, units = 0 }
  local count = read_or_nil('ZCOUNT', key('step-queue:', limiter), '-inf', '(' .. rank) or 0
  if count == 0 then return sum end
  local page = redis.call('ZRANGE', key('step-queue:', limiter), 0, math.min(count, PAGE) - 1)
  for _, entry in ipairs(page) do
    add_to_sum(sum, parse_entry(entry))
  end
  return {
    starts = count,
    permits = sum.permits * count / #page,
    units = sum.units * count / #page,
  }
end

local function rate_allows_at(limiter, limit, starts_ahead)
  local starts, next_us = limits.free_starts(limiter, limit, math.min(starts_ahead, PAGE) + 1)
  if starts > starts_ahead then return nil end
  return math.ceil((next_us + (starts_ahead - starts) * limit.step_us) / 1000)
end

-- Returns nil if a limiter lets a step start now, and otherwise the earliest time to retry.
-- Returns `now` if that time is unknown, because other steps or tasks must start or end first.
-- `ahead` is the capacity that must be left for the steps that are earlier in the queue.
local function room_at(limiter, need, ahead)
  local limit = limits.get(limiter) or NO_LIMIT
  local at_ms = limits.closed_until(limiter) or 0
  if limit.rate > 0 then
    at_ms = math.max(at_ms, rate_allows_at(limiter, limit, ahead.starts) or 0)
  end
  if limit.quota > 0 and need.units then
    at_ms = math.max(at_ms, quota.fits_at(limiter, limit, need.units, ahead.units) or 0)
  end
  if at_ms > 0 then return at_ms end
  local needs_permit = limit.concurrency > 0 and need.needs_permit
  if needs_permit and limits.count_held(limiter) + ahead.permits >= limit.concurrency then
    return now
  end
  if ahead.starts >= PAGE then return now end
  -- Let tasks that are ahead of this step go first, unless the step's own task or an enclosing
  -- step holds a permit of this limiter. The tasks ahead may be waiting for that permit, so
  -- waiting for them could deadlock.
  if not need.is_of_holder and limits.has_tasks_ahead(limiter, need.rank) then
    return now + INVITED_MS
  end
  return nil
end

-- Returns when a limiter's first waiting step may start, or nil if it is not waiting for a known
-- time.
function steps.next_start(limiter)
  local need = parse_entry(redis.call('ZRANGE', key('step-queue:', limiter), 0, 0)[1])
  need.rank = limits.first_step_rank(limiter)
  local at_ms = room_at(limiter, need, { starts = 0, permits = 0, units = 0 })
  return at_ms ~= now and at_ms or nil
end

-- Invitations, which tell a waiting step to ask again when its limiter has room -----------------

-- Tells a waiting step to request its permit again, unless it was already told. Returns the time
-- until which the limiter keeps room for the step. Returns nil if the step is gone, or did not
-- respond in time.
local function invite(limiter, entry, ticket)
  local step = steps.load(ticket)
  if not step or (step.entries or {})[limiter] ~= entry then
    redis.call('ZREM', key('step-queue:', limiter), entry)
    return nil
  end
  -- If the step is still blocked by another limiter, keep room for it here without waking it. The
  -- other limiter will wake it.
  local keeps_turn = step.obstacle ~= limiter and now < (step.keeps_turn_ms or 0)
  if keeps_turn then return step.keeps_turn_ms end
  if step.invited_ms and now < step.invited_ms + INVITED_MS then
    return step.invited_ms + INVITED_MS
  end
  spend_work(WORK.PER_TRANSITION)
  if step.invited_ms then
    leave_queues(step)
    step.was_late = true
  else
    step.invited_ms = now
  end
  save_step(ticket, step)
  if step.process and step.invited_ms then
    redis.pcall('SADD', key('step-invitations:', step.process), ticket)
    redis.call('PEXPIRE', key('step-invitations:', step.process), CHECK_MS)
  else -- Wake the task if its run has ended, or if its process did not respond and may be dead.
    tell_task_shard('invite-step', ticket, step.fence)
  end
  return step.invited_ms and now + INVITED_MS
end

-- Wakes a limiter's waiting steps in order, for as long as the limiter has room.
function steps.wake(limiter)
  local ahead = { starts = 0, permits = 0, units = 0 }
  local page = redis.call('ZRANGE', key('step-queue:', limiter), 0, PAGE - 1, 'WITHSCORES')
  for i = 1, #page, 2 do
    local need = parse_entry(page[i])
    need.rank = page[i + 1]
    local at_ms = room_at(limiter, need, ahead)
    -- room_at returns `now` if the length of the wait is unknown. Set no timer in that case,
    -- since the next release of a permit wakes these steps.
    if at_ms == now then return end
    if at_ms then return limits.wake_at(limiter, at_ms) end
    local until_ms = invite(limiter, page[i], need.ticket)
    if not limits.first_step_rank(limiter) then return limits.clean_up_if_empty(limiter) end
    if until_ms then add_to_sum(ahead, need) end
    limits.wake_at(limiter, work_left() > 0 and until_ms or now)
    if work_left() <= 0 then return end
  end
end

-- Records that a task's run has ended while one of its steps is waiting. When there is room for
-- the step, the task is then resumed, since no process polls for the step any more.
function steps.park(ticket, fence)
  local step = steps.load(ticket)
  if step and step.fence ~= fence then return end
  if step then
    step.process = nil
    save_step(ticket, step)
  end
  local is_waiting = step and not step.invited_ms and next(step.entries or {})
  if not is_waiting then tell_task_shard('invite-step', ticket, fence) end
end

-- Granting and releasing step permits -----------------------------------------------------------

-- Deletes the record of a waiting or running step. A waiting step leaves its limiters' queues,
-- and a running step releases its concurrency permits.
local function forget(name, step)
  redis.call('DEL', key('step:', name))
  redis.call('ZREM', KEYS[1] .. 'due', DUE.STEP_CHECK .. name)
  if step.entries then
    redis.pcall('HDEL', key('waiting-steps:', id_of(name)), name)
    leave_queues(step)
  end
  for _, need in ipairs(step.is_counted and step.needs or {}) do
    if read_or_nil('SREM', key('step-permits:', need.limiter), name) == 1 then
      limits.wake(need.limiter)
    end
  end
end

local function grant(request)
  local permit = { fence = request.fence, needs = request.needs, granted_ms = now }
  for _, need in ipairs(request.needs) do
    local limit = limits.get(need.limiter) or NO_LIMIT
    if limit.rate > 0 then limits.use_start(need.limiter, limit) end
    if limit.quota == 0 then need.units = false end
    if need.units then quota.take(need.limiter, limit, need.units) end
    if limit.concurrency > 0 and need.needs_permit then
      redis.call('SADD', key('step-permits:', need.limiter), request.permit)
      limits.note_step(need.limiter)
      permit.is_counted = true
    end
  end
  save_step(request.permit, permit)
  check_later(request.permit, permit)
end

-- Returns the error reply for a step that can never start, or nil.
local function find_refusal(request)
  for _, need in ipairs(request.needs) do
    local limit = limits.get(need.limiter)
    if limit and (limit.is_ordered or limit.policy ~= LIMIT_POLICY.QUEUE) then
      return { 'only-for-tasks', need.limiter }
    end
    if limit and limit.refills and need.is_reserved then return { 'reserved', need.limiter } end
    if limit and limit.quota > 0 and request.cost > limit.quota then
      return { 'too-large', need.limiter, tostring(limit.quota) }
    end
  end
  return nil
end

-- Returns a new step's score in its limiters' queues, which is that of a task that becomes ready
-- now. Microseconds are added as a fraction, to order steps within the same millisecond.
local function new_rank(request)
  local entry = id_of(request.ticket) .. encode_ms(now)
  return string.format('%.3f', ready_rank(entry, request.priority) + now_us % 1000 / 1000)
end

-- Returns a step's score in one limiter's queue. The lowest score goes first.
--
-- A step that shares the permit of its task or of an enclosing step goes to the front when no
-- permit is free. The other steps wait for a permit, and the shared permit is not released until
-- this step has run.
local function rank_in(need, step)
  local concurrency = (limits.get(need.limiter) or NO_LIMIT).concurrency
  if need.needs_permit or concurrency == 0 or limits.count_held(need.limiter) < concurrency then
    return step.rank
  end
  return string.format('%.3f', step.rank - FRONT)
end

-- Checks whether a step's limiters let it start. `request.needs` has one entry per limiter. On
-- each entry that blocks the step, sets `room_ms` to the time at which to retry.
--
-- Returns the entry with the longest wait, or nil if the step can start. The second result is
-- true if the step is first in line at every blocking limiter, and no wait exceeds NEXT_MAX_MS.
local function find_obstacle(request, step)
  local obstacle, is_next = nil, true
  for _, need in ipairs(request.needs) do
    need.rank = rank_in(need, step)
    local ahead = needs_ahead(need.limiter, need.rank)
    need.permits_ahead = ahead.permits
    need.room_ms = room_at(need.limiter, need, ahead)
    if need.room_ms then
      if not obstacle or need.room_ms > obstacle.room_ms then obstacle = need end
      if ahead.starts > 0 or need.room_ms > now + NEXT_MAX_MS then is_next = false end
    end
  end
  return obstacle, is_next
end

-- Returns whether other limiters may still reserve capacity for a step that is waiting for a
-- permit. Suppose that limiter A reserves capacity while the step waits for limiter B. The holder
-- of B's permit may need A to finish, so the reservation must time out. The timeout doubles each
-- time, so that the step cannot starve.
local function has_patience(step, obstacle, waited_in, needs)
  local has_turn = false
  for _, need in ipairs(needs) do
    if waited_in[need.limiter] and not need.room_ms then has_turn = true end
  end
  step.kept_since_ms = has_turn and obstacle.room_ms == now and (step.kept_since_ms or now) or nil
  local patience_ms = step.patience_ms or KEPT_TURN_MS
  if now - (step.kept_since_ms or now) < patience_ms then return true end
  step.kept_since_ms = nil
  step.patience_ms = 2 * patience_ms
  return false
end

local function take_places(request, step, obstacle, is_next, waited_in)
  is_next = has_patience(step, obstacle, waited_in, request.needs) and is_next
  for _, need in ipairs(request.needs) do
    -- Queue the step at each limiter that lacks room. If the step can start soon, also keep its
    -- position at the limiters where it has already waited. Without this, it could forever lose
    -- its turn at one busy limiter while waiting for another.
    if need.room_ms or is_next and waited_in[need.limiter] then
      enter_queue(request.ticket, step, need)
      limits.wake_at(need.limiter, now)
    end
  end
  step.obstacle = obstacle.limiter
  step.keeps_turn_ms = is_next and obstacle.room_ms + KEPT_TURN_MS or nil
end

local function estimate_wait_ms(obstacle)
  local concurrency = (limits.get(obstacle.limiter) or NO_LIMIT).concurrency
  local rounds = concurrency > 0 and math.floor(obstacle.permits_ahead / concurrency) or 0
  return math.max(obstacle.room_ms - now, rounds * CALL_MS)
end

local function granted(request)
  local is_exclusive = false
  for _, need in ipairs(request.needs) do
    local limit = limits.get(need.limiter)
    is_exclusive = is_exclusive or (limit and limit.concurrency == 1 and need.needs_permit)
  end
  return { 'granted', is_exclusive and 1 or 0 }
end

-- Gives a step its permit, or lets it wait. See limits/start_step for the request and the reply.
function steps.start(request)
  if steps.load(request.permit) then return granted(request) end
  local refusal = find_refusal(request)
  if refusal then return refusal end
  if request.fence == '0' then
    redis.call('SET', key('call-holder:', id_of(request.ticket)), '', 'PX', 'JOBS.CALL_HOLDER_MS')
  end
  local known = steps.load(request.ticket)
  -- A run that has lost its claim must not overwrite the wait that a later run has stored for the
  -- same step.
  if known and tonumber(known.fence) > tonumber(request.fence) then
    return { 'wait', known.obstacle, 0, 0 }
  end
  local step = known or { rank = new_rank(request) }
  local waited_in = leave_queues(step)
  local obstacle, is_next = find_obstacle(request, step)
  if not obstacle then
    grant(request)
    if known then forget(request.ticket, step) end
    return granted(request)
  end
  take_places(request, step, obstacle, is_next, waited_in)
  step.fence = request.fence
  step.process = request.process
  deadlock.note_wait(step, request)
  save_step(request.ticket, step)
  check_later(request.ticket, step)
  redis.pcall('HSET', key('waiting-steps:', id_of(request.ticket)), request.ticket, request.key)
  if deadlock.includes(step) then
    -- End this step's wait now. That breaks the deadlock, so the other steps in it do not fail
    -- too.
    forget(request.ticket, step)
    return { 'deadlock', step.full_limiter }
  end
  -- Tell the worker to keep the run in memory during the wait if the step has missed its turn
  -- before. A run that ends must be replayed first, so with busy workers the step could miss
  -- every turn.
  local should_stay = step.was_late and obstacle.room_ms <= now + STAY_MAX_MS
  return { 'wait', obstacle.limiter, estimate_wait_ms(obstacle), should_stay and 1 or 0 }
end

-- Ends a step's wait or releases its permit, depending on which of the two `name` identifies.
-- `spent` maps limiters to the step's actual cost, which replaces the units charged at its start.
function steps.finish(name, fence, spent)
  local step = steps.load(name)
  if not step or step.fence ~= fence then return end
  for _, need in ipairs(step.needs or {}) do
    if spent[need.limiter] then
      limits.correct_spent(need.limiter, spent[need.limiter] - (need.units or 0), step.granted_ms)
    end
  end
  forget(name, step)
end

-- Returns the limiter for which a step waits and how many steps are before it, or nil.
function steps.find_waiting(ticket)
  local step = steps.load(ticket) or {}
  local entry = (step.entries or {})[step.obstacle]
  local position = entry and read_or_nil('ZRANK', key('step-queue:', step.obstacle), entry)
  return position and step.obstacle, position
end

-- Handles the timer DUE.STEP_CHECK, which cleans up after crashed workers. Asks the task's shard
-- whether a waiting step's task, or a running step's claim, still exists.
function steps.check(name)
  local step = steps.load(name)
  if not step then return end
  check_later(name, step)
  if is_live_listener(name) then return end
  tell_task_shard(step.entries and 'check-ticket' or 'check-step-permit', name, step.fence)
end

handlers['forget-step'] = function(name, fence)
  steps.finish(name, fence, {})
end

-- Deletes up to PAGE of a task's waiting steps. Any others are deleted when their turn comes, or
-- by the periodic steps.check.
handlers['forget-parked-steps'] = function(id, fence)
  for _, ticket in ipairs(read_or_nil('HRANDFIELD', key('waiting-steps:', id), PAGE) or {}) do
    steps.finish(ticket, fence, {})
    spend_work(WORK.PER_TRANSITION)
  end
end

-- Functions that run on the shard of the step's task --------------------------------------------

handlers['check-ticket'] = function(ticket, fence)
  local task = load_record(id_of(ticket))
  if not task or has_ended(task) then tell_shard_0('forget-step', ticket, fence) end
end

handlers['check-step-permit'] = function(permit, fence)
  local has_lease = read_or_nil('ZSCORE', KEYS[1] .. 'lease', id_of(permit) .. '|' .. fence)
  if not has_lease then tell_shard_0('forget-step', permit, fence) end
end

-- Resumes a task by setting a timer that is due now. Changing the task's record here would be
-- unsafe, because the caller may be about to write its own copy of the record.
local function resume_now(task)
  redis.call('ZADD', KEYS[1] .. 'due', now, DUE.STEP_TURN .. task.id)
  add_markers(task.queue, '*', 1)
end

handlers['invite-step'] = function(ticket, fence)
  if is_live_listener(ticket) then return end
  local task = load_record(id_of(ticket))
  if not task or has_ended(task) then return tell_shard_0('forget-step', ticket, fence) end
  if task.fence ~= fence then return end
  local turn_key = key('step-turn:', task.id)
  local is_parked = read_or_nil('GET', turn_key) == 'parked ' .. fence
  if is_parked then
    -- Keep the key's long expiry, so that the wake-up is not lost if all workers are down for a
    -- while.
    redis.call('SET', turn_key, 'invited ' .. fence, 'KEEPTTL')
    resume_now(task)
  -- If the task is still running, only store the wake-up. Should the run be about to end,
  -- steps.park_task will find the wake-up and resume the task.
  elseif task.state == STATE.RUNNING then
    redis.call('SET', turn_key, 'invited ' .. fence, 'PX', CHECK_MS)
  end
end

-- Records that a task's run has ended because its steps are waiting for limits. `delay_ms` is the
-- time until the task's next scheduled run. Resumes the task immediately if a limiter has already
-- offered room to one of the steps.
function steps.park_task(task, delay_ms)
  local turn_key = key('step-turn:', task.id)
  local is_invited = read_or_nil('GET', turn_key) == 'invited ' .. task.fence
  local turn = (is_invited and 'invited ' or 'parked ') .. task.fence
  redis.call('SET', turn_key, turn, 'PX', math.max(1, delay_ms))
  if is_invited then resume_now(task) end
end

-- Removes a task's waiting steps from their limiters' queues, so that they cannot block other
-- steps. Called when a task is stopped while it waits for those steps between two runs.
function steps.unpark_task(task)
  if redis.call('DEL', key('step-turn:', task.id)) == 0 then return end
  tell_shard_0('forget-parked-steps', task.id, task.fence)
  -- Wake a worker, whose next call offers the freed capacity to the next waiting steps.
  add_markers(task.queue, '*', 1)
end

-- Handles the timer DUE.STEP_TURN, which fires when a limiter has room for a task's step. Returns
-- whether the task is still waiting for that step, and so should become ready.
function steps.take_turn(task)
  local turn = read_or_nil('GETDEL', key('step-turn:', task.id))
  return task.state == STATE.SCHEDULED and turn == 'invited ' .. task.fence
end

return steps
