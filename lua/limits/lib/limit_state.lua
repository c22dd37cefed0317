--[[
limits/lib/limit_state: stores the permits, spending and waiting tasks of limits.

HASH limits maps each limit name to a definition in this format, where 0 means not set:

  <rate> <period_us> <burst> <LIMIT_WINDOW> <concurrency> <LIMIT_POLICY> <quota> <quota_ms> <JSON>

Only clients read the JSON part. For namespaces with several shards, see limits/lib/shared_limits.

A task counts against each "<limit>" or "<limit>:<key>" in its OPTION.LIMITS, and always against
queue:<queue>, task:<name> and tenant:<tenant>. Each of these strings names a limiter with its own
state. A limiter uses the limit with the same name, or else the limit named by the part before the
first colon. If a task or step names a limiter that has neither, it waits until one is set.

  ZSET permits:<limiter>        the tasks that hold a permit, scored by task creation time
  STRING bucket:<limiter>       when the rate's token bucket is full again, in microseconds
  LIST window:<limiter>         the times of the last <rate> starts, in microseconds
  STRING spent:<limiter>        see limits/lib/quota
  ZSET limit-waiting:<limiter>  the ready tasks that this limiter holds back, lowest rank first
  SET limits-with-waiting       limiters for which tasks or steps wait
  ZSET pauses                   limiter or limit -> the end of its pause, in milliseconds
  SET lifted-limits             deleted limits, which nobody waits for; "*" stands for all limits

limits/lib/limit_admission decides whether a task may start. A rejected task moves from its ready
list to limit-waiting:<limiter>, but its state, version and counters remain those of a ready task.
limits.wake moves it back, either when a permit is released or when the timer DUE.LIMIT_ROOM fires.
A task's *rank* is its score in that ZSET, computed from its priority and the time at which it
became ready.

FLAG.HOLDS_PERMITS and FLAG.PAID_LIMITS survive a crash, so a recovered task does not wait for its
limits again. The permits are kept for only a minute (DUE.KEPT_PERMITS), so that a task that no
worker restarts cannot block others.

A task's declared cost is charged to its quotas when it starts. Spending that the task reports later
is first deducted from that cost. The remainder stays reserved while the task has FLAG.PAID_LIMITS.

See limits/lib/ordered_waiting for ordered limits, and limits/lib/step_limits for steps.

coordq/work/limits/model.py builds and parses limit definitions by position, and defines the name
"once" as UNIQUE_KEY_LIMIT. coordq/work/explain/wait_graph.py must list the same limiters as
`limiters_of`.
]]
--- @import now, now_us from lib/clock
--- @import as_past_ms from lib/clock_gap
--- @import add_event from lib/event
--- @import is_claimed_by_id from lib/features
--- @import spend_work, work_left from lib/work
--- @import budget_field, raise_total, set_budget_field from limits/lib/budget
--- @import comparable_rank from limits/lib/comparable_rank
--- @import first_with_rank, key, read_or_nil from limits/lib/limiter_keys
--- @import limits/lib/ordered_waiting as order
--- @import limits/lib/quota as quota
--- @import limits/lib/shared_limits as shared
--- @import limits/lib/step_limits as steps
--- @import limits/lib/woken_tasks as woken
--- @import send_to_shard from shards/lib/outbox
--- @import encode_ms, ready_list_of from tasks/lib/make_ready
--- @import change_counter, get_queue_settings from tasks/lib/queue
--- @import add_markers, wake_workers from tasks/lib/ready_lists
--- @import add_flag, has_ended, has_flag, load_record, option, remove_flag from tasks/lib/record
--- @import parse_record, save_record from tasks/lib/record

local DAY_MS = 86400000
local WAKE_MAX = 20
local LATE_MS = 1000
local STARTS_SHOWN = 1000
local FOREVER = 2 ^ 53
local IMPLICIT_NAMES = ' queue task tenant once ~asking '
local definitions, limits_by_text = {}, {}
local limiters_by_spec = {}
local has_no_steps = {} -- the limiters for which no step holds a permit or waits
local pauses = {}
local any_pause
-- The limiters whose permits or places were given up, until write_releases handles them.
local releases, releases_by_limiter = {}, {}
local needs_timekeeper = false -- whether some worker must learn of a timer that this call has set
local is_in_batch = false -- see limits.begin_batch
local limits = { FOREVER = FOREVER, WAKE_MAX = WAKE_MAX, LATE_MS = LATE_MS }
limits.is_shard_0 = string.sub(KEYS[1], -4) == '.0}:'

local function find_limiters(task)
  local names = { 'queue:' .. task.queue, 'task:' .. task.name }
  local tenant = option(task, OPTION.TENANT)
  -- A claim by the ID cannot fetch a permit from another shard.
  if tenant and is_claimed_by_id(task) and (limits.get('tenant:' .. tenant) or {}).is_shared then
    tenant = nil
  end
  if tenant then names[3] = 'tenant:' .. tenant end
  for name in string.gmatch(option(task, OPTION.LIMITS) or '', '[^,]+') do
    names[#names + 1] = name
  end
  return names
end

-- Returns the names of all limiters that a task counts against, whether a limit is set or not.
-- Tasks with equal options share the table, so do not change it.
function limits.limiters_of(task)
  local spec = task.queue .. ' ' .. task.name .. task.options
  limiters_by_spec[spec] = limiters_by_spec[spec] or find_limiters(task)
  return limiters_by_spec[spec]
end

local function read_limit(text)
  local rate, period, burst, window, concurrency, policy, units, quota_ms =
    string.match(text, '^(%d+) (%d+) (%d+) (%a) (%d+) (%l) ([%d.]+) (%d+) ')
  if not rate then return false end
  local limit = {
    rate = tonumber(rate),
    period_us = tonumber(period),
    concurrency = tonumber(concurrency),
    window = window == LIMIT_WINDOW.SLIDING or window == LIMIT_WINDOW.SHARED_SLIDING,
    is_shared = window == LIMIT_WINDOW.SHARED_BUCKET or window == LIMIT_WINDOW.SHARED_SLIDING,
    is_ordered = policy == LIMIT_POLICY.ORDERED,
    policy = policy == LIMIT_POLICY.ORDERED and LIMIT_POLICY.QUEUE or policy,
    quota = tonumber(units),
    quota_ms = tonumber(quota_ms),
  }
  limit.refills = limit.quota > 0 and limit.quota_ms < DAY_MS
  limit.is_remote = limit.is_shared and not limits.is_shard_0
  if limit.rate > 0 then
    limit.step_us = limit.period_us / limit.rate
    -- Under a rate limit, tasks start `step_us` apart, but each may start up to `slack_us` early.
    -- A burst of 5, for example, is a slack of four intervals. Even without a burst, a little
    -- slack lets workers catch up after a late claim.
    limit.slack_us = tonumber(burst) > 0 and (burst - 1) * limit.step_us
      or math.max(50000, limit.period_us / 60)
  end
  return limit
end

-- Returns the two limit definitions that could apply to a limiter. For "api:acme", these are the
-- definitions of "api:acme" and of "api".
local function read_definitions(limiter)
  local general_name = string.match(limiter, '^[^:]*')
  return unpack(read_or_nil('HMGET', KEYS[1] .. 'limits', limiter, general_name) or {})
end

-- Returns the limit that applies to a limiter, or false.
function limits.get(limiter)
  local limit = definitions[limiter]
  if limit == nil then
    local own_definition, general_definition = read_definitions(limiter)
    local text = own_definition or general_definition
    limit = text and (limits_by_text[text] or read_limit(text)) or false
    if limit then limits_by_text[text] = limit end
    definitions[limiter] = limit
  end
  return limit
end

-- Returns the time at which the pause of a limiter or its limit ends, or nil if neither is
-- paused.
function limits.paused_until(limiter)
  local until_ms = pauses[limiter]
  if any_pause == nil then any_pause = redis.call('EXISTS', KEYS[1] .. 'pauses') == 1 end
  if not any_pause then return nil end
  if not until_ms then
    local general_name = string.match(limiter, '^[^:]*')
    local scores = read_or_nil('ZMSCORE', KEYS[1] .. 'pauses', limiter, general_name) or {}
    until_ms = math.max(tonumber(scores[1] or 0), tonumber(scores[2] or 0))
    pauses[limiter] = until_ms
  end
  return until_ms > now and until_ms or nil
end

local function is_unset(limiter)
  if limits.get(limiter) then return false end
  local name = string.match(limiter, '^[^:]*')
  if string.find(IMPLICIT_NAMES, ' ' .. name .. ' ', 1, true) then return false end
  local lifted = read_or_nil('SMISMEMBER', KEYS[1] .. 'lifted-limits', name, '*') or {}
  return lifted[1] ~= 1 and lifted[2] ~= 1
end

-- Returns the time until which a limiter admits nothing, or nil. A limit that was never set acts
-- like an endless pause, because the task may rely on it as a lock.
function limits.closed_until(limiter)
  return is_unset(limiter) and FOREVER or limits.paused_until(limiter)
end

-- Returns false if no step holds a permit of a limiter or waits for it, as is usual.
local function may_have_steps(limiter)
  if has_no_steps[limiter] == nil then
    local permits_key, queue_key = key('step-permits:', limiter), key('step-queue:', limiter)
    has_no_steps[limiter] = redis.call('EXISTS', permits_key, queue_key) == 0
  end
  return not has_no_steps[limiter]
end

-- Must be called when a step takes a permit of a limiter, or begins to wait for it.
function limits.note_step(limiter)
  has_no_steps[limiter] = false
end

-- Returns how many of a limiter's permits are taken. The optional `task` is the task asking for a
-- permit, and is passed so that it does not wait for its own unique key.
function limits.count_held(limiter, task)
  local held = read_or_nil('ZCARD', key('permits:', limiter)) or 0
  if may_have_steps(limiter) then
    held = held + (read_or_nil('SCARD', key('step-permits:', limiter)) or 0)
  end
  local digest = held == 0 and string.match(limiter, '^once:(.*)')
  if not digest then return held end
  -- A "once:" limiter makes tasks wait for an earlier task with the same unique key. That task
  -- counts as holding the permit until it ends, even between its runs. See tasks/lib/supersede.
  local earlier_id = read_or_nil('GET', key('earlier-call:', digest))
  local earlier = earlier_id and earlier_id ~= (task and task.id) and load_record(earlier_id)
  return earlier and not has_ended(earlier) and 1 or 0
end

-- Returns the cost that is charged to a task's quotas when the task starts.
function limits.cost_of(task)
  if has_flag(task, FLAG.REPORTED_SPENDING) and not task.is_remote then
    return budget_field(task, 'reserved') or 0
  end
  return tonumber(option(task, OPTION.COST) or '1')
end

-- Returns when a rate's token bucket will be full, in microseconds. The stored time is capped,
-- because it may be far in the future after the limit was changed.
local function full_at(limiter, limit)
  local full_us = tonumber(read_or_nil('GET', key('bucket:', limiter)) or '0') or 0
  if full_us > now_us + limit.slack_us + limit.step_us + 1 then return now_us + limit.slack_us end
  return math.max(now_us, full_us)
end

-- Returns how many tasks a rate limit allows to start now, up to `starts_max`. If it allows
-- fewer, the second result is the time, in microseconds, at which it will allow one more.
function limits.free_starts(limiter, limit, starts_max)
  if limit.window then
    local last_index = math.min(-1, starts_max - 1 - limit.rate)
    local starts = read_or_nil('LRANGE', key('window:', limiter), -limit.rate, last_index) or {}
    local length = math.min(read_or_nil('LLEN', key('window:', limiter)) or 0, limit.rate)
    local free = limit.rate - length
    for _, start in ipairs(starts) do
      local start_us = tonumber(start) or 0
      if start_us > now_us then start_us = as_past_ms(start_us / 1000) * 1000 end
      local again = start_us + limit.period_us
      if again > now_us then return math.min(free, starts_max), again end
      free = free + 1
    end
    return math.min(free, starts_max), now_us + limit.period_us
  end
  local full_us = full_at(limiter, limit)
  local free =
    math.min(starts_max, math.floor((now_us - full_us + limit.slack_us) / limit.step_us) + 1)
  if free < 0 then free = 0 end
  return free, full_us + free * limit.step_us - limit.slack_us
end

-- Counts one start against the rate of a limit.
function limits.use_start(limiter, limit)
  if limit.window then
    redis.pcall('RPUSH', key('window:', limiter), string.format('%.0f', now_us))
    redis.pcall('LTRIM', key('window:', limiter), -limit.rate, -1)
    redis.call('PEXPIRE', key('window:', limiter), math.ceil(limit.period_us / 1000))
    return
  end
  local full_us = full_at(limiter, limit) + limit.step_us
  local ttl_ms = math.ceil((full_us - now_us) / 1000) + 1
  redis.call('SET', key('bucket:', limiter), string.format('%.1f', full_us), 'PX', ttl_ms)
end

-- Schedules a check of the limiter's waiting tasks for `at_ms`, unless an earlier one is
-- scheduled.
function limits.wake_at(limiter, at_ms)
  if at_ms >= FOREVER then return end
  local timer = DUE.LIMIT_ROOM .. limiter
  local is_new = redis.call(
    'ZADD',
    KEYS[1] .. 'due',
    'LT',
    'CH',
    string.format('%d', math.ceil(at_ms)),
    timer
  ) == 1
  -- A busy limiter asks for a late check in every call. Workers already know of the earlier one.
  if is_new or at_ms < now + LATE_MS then needs_timekeeper = true end
  limits.next_wake_ms = math.min(limits.next_wake_ms or at_ms, at_ms)
end

function limits.waiting_rank(task, entry)
  return comparable_rank(entry, ready_list_of(task), get_queue_settings(task.queue).strict)
end

-- Returns the sort score (rank) of the first step that waits for a limiter, or nil if no step
-- waits. Lower ranks go first.
function limits.first_step_rank(limiter)
  if not may_have_steps(limiter) then return nil end
  local _, rank = first_with_rank(key('step-queue:', limiter))
  return rank
end

-- Returns the sort score (rank) of the first task that waits for a limiter, across all shards.
-- Returns FOREVER if no task waits.
function limits.first_task_rank(limiter)
  local _, local_rank = first_with_rank(key('limit-waiting:', limiter))
  local _, remote_rank = first_with_rank(key('limit-remote:', limiter))
  return math.min(local_rank or FOREVER, remote_rank or FOREVER)
end

-- Returns whether a step must let tasks go first, because they were just woken or are ahead of it
-- in the limiter's queue. `rank` is the step's score in that queue.
function limits.has_tasks_ahead(limiter, rank)
  local invited = read_or_nil('ZCOUNT', key('limit-invited:', limiter), now + 1, '+inf') or 0
  return invited > 0 or limits.first_task_rank(limiter) < tonumber(rank)
end

-- Adds tasks to a limiter's waiting set.
--   entries  {task, its ready list entry, task, its ready list entry, ...}
--   wake_ms  when to check the limiter again; FOREVER if a running task must end first
--   again    true if the tasks have waited here before; omits the waiting-for-limit event
function limits.add_waiting(limiter, entries, wake_ms, again)
  local scored = {}
  for i = 1, #entries, 2 do
    local task = entries[i]
    scored[i], scored[i + 1] = limits.waiting_rank(task, entries[i + 1]), entries[i + 1]
    change_counter(task.queue, 'parked', 1)
    if not again then add_event(task.id, 'waiting-for-limit', task, limiter) end
  end
  limits.first_waiting = entries[1]
  for first = 1, #scored, 2000 do
    local some = { unpack(scored, first, math.min(first + 1999, #scored)) }
    if read_or_nil('ZADD', key('limit-waiting:', limiter), unpack(some)) == nil then
      redis.call('UNLINK', key('limit-waiting:', limiter))
      redis.call('ZADD', key('limit-waiting:', limiter), unpack(some))
    end
  end
  redis.call('SADD', KEYS[1] .. 'limits-with-waiting', limiter)
  limits.wake_at(limiter, wake_ms)
end

-- Returns both possible ready list entries of a task: the bare ID, and the ID with a timestamp.
function limits.entries_of(task)
  if task.since == '0' then return task.id, task.id .. '000000000' end
  return task.id, task.id .. encode_ms(tonumber(task.since))
end

-- Returns the limiter that a ready task is waiting for, the task's zero-based position, and the
-- number of waiting tasks. Returns nil if the task is not waiting.
function limits.find_waiting(task)
  local plain, stamped = limits.entries_of(task)
  for _, limiter in ipairs(limits.limiters_of(task)) do
    local at = read_or_nil('ZRANK', key('limit-waiting:', limiter), plain)
      or read_or_nil('ZRANK', key('limit-waiting:', limiter), stamped)
    if at then return limiter, at, read_or_nil('ZCARD', key('limit-waiting:', limiter)) end
  end
  return nil
end

-- Returns true if no task on this shard is waiting for the limiter. If no step is waiting either,
-- also removes the limiter from limits-with-waiting and cancels its timer if it is unneeded.
function limits.clean_up_if_empty(limiter)
  if read_or_nil('ZCARD', key('limit-waiting:', limiter)) ~= 0 then return false end
  if limits.first_step_rank(limiter) then return true end
  redis.call('SREM', KEYS[1] .. 'limits-with-waiting', limiter)
  local is_shared = (limits.get(limiter) or {}).is_shared
  if is_shared and redis.call('EXISTS', key('limit-remote:', limiter)) == 1 then return true end
  if not read_or_nil('ZSCORE', KEYS[1] .. 'pauses', limiter) then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.LIMIT_ROOM .. limiter)
  end
  return true
end

-- Removes a task from the waiting sets of its limiters, for example when it starts or ends.
function limits.remove_waiting(task)
  local plain, stamped = limits.entries_of(task)
  local limiters = find_limiters(task)
  if not limits.is_shard_0 then limiters[#limiters + 1] = '~asking' end
  for _, limiter in ipairs(limiters) do
    if (read_or_nil('ZREM', key('limit-waiting:', limiter), plain, stamped) or 0) > 0 then
      limits.clean_up_if_empty(limiter)
      local limit = limits.get(limiter)
      if limit and limit.is_remote and (limit.policy ~= LIMIT_POLICY.QUEUE or limit.refills) then
        send_to_shard(0, 'withdraw', task.id, limiter)
      elseif limit and limit.refills and limits.first_task_rank(limiter) < FOREVER then
        -- Check the limiter again now, because the next waiting task may cost less and fit the
        -- quota.
        limits.wake_at(limiter, now)
        add_markers(task.queue, '*', 1)
      end
    end
  end
end

-- Reduces `room`, the number of waiting tasks that may start now, to what the quota allows.
-- Returns the new number, and an updated `later`, the time at which to check again. `first` is
-- the first waiting task, or nil.
local function within_quota(limiter, limit, first, room, later)
  local cost = first and limits.cost_of(first) or 0
  local fits_ms = quota.fits_at(limiter, limit, cost)
  if fits_ms then return 0, fits_ms end
  if not limit.refills or cost == 0 then return room, later end
  -- Wake only as many tasks as the remaining quota covers, assuming that each costs as much as
  -- `first`.
  local fitting = math.floor((limit.quota - quota.spent(limiter, limit)) / cost)
  room = math.max(1, math.min(room, fitting))
  return room, math.min(later, quota.fits_at(limiter, limit, cost, room * cost) or later)
end

-- Returns how many of a limiter's waiting tasks may start now, and when to check again (FOREVER
-- if a running task must end first). If any may start, the next check is within LATE_MS. The
-- woken tasks may never be claimed, and the tasks behind them must then get their turn.
function limits.free_places_for(limiter, first)
  local until_ms = limits.closed_until(limiter)
  local limit = limits.get(limiter)
  if until_ms then return 0, until_ms end
  if not limit then return WAKE_MAX, now end
  local room = math.min(
    WAKE_MAX,
    limit.concurrency > 0 and limit.concurrency - limits.count_held(limiter, first) or WAKE_MAX
  )
  -- At most WAKE_MAX tasks are woken at once. If there may be room for more, check again sooner.
  local later = now + (room == WAKE_MAX and LATE_MS / 5 or LATE_MS)
  if room <= 0 then return 0, FOREVER end
  -- A task that was charged in an earlier run is not charged again, so the rate and the quota
  -- cannot block it.
  if first and has_flag(first, FLAG.PAID_LIMITS) then return 1, later end
  if limit.rate > 0 then
    local starts, next_us = limits.free_starts(limiter, limit, WAKE_MAX)
    local next_ms = math.ceil(next_us / 1000)
    if starts == 0 then return 0, next_ms end
    room = math.min(room, starts)
    later = math.min(later, next_ms)
  end
  if limit.quota > 0 then return within_quota(limiter, limit, first, room, later) end
  return room, later
end

-- Returns whether this shard must start the limiter's tasks in order. Only shard 0 enforces
-- ordered limits.
local function keeps_order(limiter)
  return limits.is_shard_0 and (limits.get(limiter) or {}).is_ordered
end

-- Returns how many of a limiter's waiting tasks may start now, and when to check again. Normally
-- this depends on `best`, the task at the front of the waiting set. Under an ordered limit, it
-- depends on the key's oldest unfinished task instead.
function limits.free_places(limiter, best)
  if not keeps_order(limiter) then return limits.free_places_for(limiter, best) end
  local first, entry = order.first(limiter)
  if first and not entry then return 0, FOREVER end
  return limits.free_places_for(limiter, first or best)
end

-- Returns the milliseconds until a time, or -1 if that is FOREVER.
local function ms_until(at_ms)
  if at_ms >= FOREVER then return -1 end
  return math.max(0, at_ms - now)
end

-- Returns the time at which a limiter lets its next task or step start. Returns FOREVER if a
-- running task or step must end first.
local function next_start(limiter)
  local step_ms = limits.first_step_rank(limiter) and steps.next_start(limiter)
  if step_ms then return step_ms end
  local best = first_with_rank(key('limit-waiting:', limiter))
  local room, later =
    limits.free_places(limiter, best and load_record(string.sub(best, 1, LENGTH.ID)))
  return room > 0 and now or later
end

-- Returns the state of a limiter as limits/get returns it.
function limits.describe(limiter)
  local own_definition, general_definition = read_definitions(limiter)
  local limit = limits.get(limiter)
  local waiting_tasks = read_or_nil('ZCARD', key('limit-waiting:', limiter)) or 0
  local waiting_steps = read_or_nil('ZCARD', key('step-queue:', limiter)) or 0
  local free_starts = -1
  if limit and limit.rate > 0 then
    free_starts = limits.free_starts(limiter, limit, STARTS_SHOWN)
  end
  return {
    limiter,
    own_definition and 1 or 0,
    own_definition or general_definition or false,
    ms_until(limits.paused_until(limiter) or now),
    limits.count_held(limiter),
    tostring(limit and limit.quota > 0 and quota.spent(limiter, limit) or 0),
    waiting_tasks + waiting_steps,
    free_starts,
    ms_until(next_start(limiter)),
  }
end

local function write_woken()
  if is_in_batch then return end
  woken.write()
  woken.announce()
end

-- Returns a task to its ready list after it has waited for a limit.
function limits.push_by_age(task, entry)
  woken.add(task, entry)
  write_woken()
end

-- Moves up to `amount` of a limiter's waiting tasks back to their ready lists. Returns how many
-- entries it removed, and how many tasks it moved. Entries of tasks that are no longer ready are
-- dropped.
function limits.move_back(limiter, amount)
  local waiting_key = key('limit-waiting:', limiter)
  local last = string.format('%d', amount - 1)
  -- ZPOPMIN would also return the scores, which are slow to format.
  local entries = amount > 0 and read_or_nil('ZRANGE', waiting_key, '0', last) or {}
  if #entries == 0 then return 0, 0 end
  redis.call('ZREMRANGEBYRANK', waiting_key, '0', last)
  local keys = {}
  for i, entry in ipairs(entries) do
    keys[i] = KEYS[1] .. 't:' .. string.sub(entry, 1, LENGTH.ID)
  end
  local moved = 0
  -- If steps or other shards compete for this limiter, reserve capacity for the woken tasks. The
  -- competitors could otherwise use up the capacity before a worker claims the tasks.
  local keeps_places = (limits.get(limiter) or {}).is_shared or limits.first_step_rank(limiter)
  for i, text in ipairs(redis.call('MGET', unpack(keys))) do
    local task = text and parse_record(text)
    if task and task.state == STATE.READY then
      task.id = string.sub(entries[i], 1, LENGTH.ID)
      woken.add(task, entries[i])
      change_counter(task.queue, 'invited', 1)
      if keeps_places then shared.invite(limiter, task.id) end
      moved = moved + 1
    end
  end
  write_woken()
  spend_work(WORK.PER_TRANSITION * #entries)
  return #entries, moved
end

-- Wakes the waiting steps that a limiter has room for. Returns true if a step is ahead of all
-- waiting tasks.
local function wake_steps(limiter)
  local step_rank = limits.first_step_rank(limiter)
  if not step_rank then return false end
  steps.wake(limiter)
  local task_rank = limits.first_task_rank(limiter)
  if task_rank < FOREVER then limits.wake_at(limiter, now + LATE_MS) end
  return step_rank <= task_rank
end

-- If the limiter is ordered, wakes the task whose turn it is. Returns false if the caller must
-- wake the waiting tasks in the usual way instead.
local function wake_in_order(limiter)
  if not keeps_order(limiter) then return false end
  return redis.call('EXISTS', key('limit-waiting:', limiter)) == 0 or order.wake(limiter)
end

-- Moves as many waiting tasks as the limiter now allows back to their ready lists, in order.
function limits.wake(limiter)
  if wake_steps(limiter) or wake_in_order(limiter) then return end
  if limiter == '~asking' or (limits.get(limiter) or {}).is_shared then
    return shared.wake(limiter)
  end
  local best = read_or_nil('ZRANGE', key('limit-waiting:', limiter), '0', '0')
  if not best or not best[1] then return end
  local first = load_record(string.sub(best[1], 1, LENGTH.ID))
  local room, later = limits.free_places(limiter, first)
  limits.first_waiting = limits.first_waiting or first
  while room > 0 do
    local popped, moved = limits.move_back(
      limiter,
      math.min(room, math.max(1, math.floor(work_left() / WORK.PER_TRANSITION)))
    )
    room = popped == 0 and 0 or room - moved
    if room > 0 and work_left() <= 0 then
      room = 0
      later = now
    end
  end
  if not limits.clean_up_if_empty(limiter) then limits.wake_at(limiter, later) end
end

-- Pauses a limiter until `until_ms`. An existing longer pause is not shortened.
function limits.pause(limiter, until_ms)
  redis.pcall('ZADD', KEYS[1] .. 'pauses', 'GT', string.format('%.0f', until_ms), limiter)
  pauses = {}
  any_pause = nil
  limits.wake_at(limiter, until_ms)
end

function limits.resume(limiter)
  redis.pcall('ZREM', KEYS[1] .. 'pauses', limiter)
  pauses = {}
  any_pause = nil
  if not limits.clean_up_if_empty(limiter) or limits.first_step_rank(limiter) then
    limits.wake(limiter)
  end
end

-- Handles the timer DUE.LIMIT_ROOM: removes expired pauses and wakes the limiter's waiting tasks.
function limits.handle_due(limiter)
  redis.pcall('ZREMRANGEBYSCORE', KEYS[1] .. 'pauses', '-inf', now)
  limits.wake(limiter)
end

-- Charges `extra` units to a quota. A negative amount refunds a charge made at `started_ms`.
function limits.correct_spent(limiter, extra, started_ms)
  local limit = limits.get(limiter)
  if not limit or limit.quota == 0 then return end
  if limit.is_remote then
    local units = string.format('%.6f', extra)
    return send_to_shard(0, 'spend', limiter, units, string.format('%.0f', started_ms))
  end
  local has_changed = quota.take(limiter, limit, extra, started_ms)
  if has_changed and extra < 0 then limits.wake(limiter) end
end

local function has_quota(task)
  for _, limiter in ipairs(limits.limiters_of(task)) do
    if (limits.get(limiter) or { quota = 0 }).quota > 0 then return true end
  end
  return false
end

-- Refunds part of the cost that was charged when the task started.
local function refund(task, units)
  if units == 0 or not has_flag(task, FLAG.PAID_LIMITS) then return end
  local paid_ms = budget_field(task, 'paid') or tonumber(task.since)
  for _, limiter in ipairs(limits.limiters_of(task)) do
    limits.correct_spent(limiter, -units, paid_ms)
  end
end

-- Saves the time at which a running task was charged to its quotas, which a later refund needs.
-- That time is in `task.since`, but only until the task's state changes. The caller must write
-- the record.
function limits.keep_paid(task)
  if not has_flag(task, FLAG.PAID_LIMITS) or not has_quota(task) then return end
  if not budget_field(task, 'paid') then set_budget_field(task, 'paid', tonumber(task.since)) end
end

-- Charges a run's new spending to the task's quotas. `total` is all that the run has spent so
-- far. The task's estimated cost was charged in advance, so an equal part of that estimate is
-- refunded. The caller must write the record.
function limits.charge_run(task, fence, total)
  if not has_quota(task) then return end
  local units = raise_total(task, fence, total)
  local reserved = limits.cost_of(task)
  if units > 0 then
    for _, limiter in ipairs(limits.limiters_of(task)) do
      limits.correct_spent(limiter, units, now)
    end
  end
  add_flag(task, FLAG.REPORTED_SPENDING)
  if reserved == 0 then return end
  limits.keep_paid(task)
  refund(task, math.min(units, reserved))
  set_budget_field(task, 'reserved', math.max(0, reserved - units))
end

local function release_of(limiter)
  local release = releases_by_limiter[limiter]
  if not release then
    release = { limiter = limiter, holders = {}, wakes = 0 }
    releases_by_limiter[limiter] = release
    releases[#releases + 1] = release
  end
  return release
end

-- Removes the released permits, and wakes the tasks and steps that wait for them.
local function write_releases()
  local pending = releases
  releases = {}
  releases_by_limiter = {}
  for _, release in ipairs(pending) do
    local permits_key = key('permits:', release.limiter)
    local freed = #release.holders > 0 and read_or_nil('ZREM', permits_key, unpack(release.holders))
    release.wakes = math.max(release.wakes, math.ceil((freed or 0) / WAKE_MAX))
  end
  for _, release in ipairs(pending) do
    for _ = 1, release.wakes do
      limits.wake(release.limiter)
    end
  end
end

-- Lets a script that ends many runs handle each limiter once. Released permits stay taken until
-- limits.end_batch. The script must then claim, and finally call woken.announce.
function limits.begin_batch()
  is_in_batch = true
end

function limits.end_batch()
  write_releases()
  is_in_batch = false
  if is_loaded(woken) then woken.write() end
end

-- Wakes the next task of an ordered limiter, after a task has given up its place.
function limits.release_place(limiter)
  release_of(limiter).wakes = 1
  if not is_in_batch then write_releases() end
end

-- Releases the permits of a claim that has ended. With `keep_paid`, the task's next run is not
-- charged to its rates and quotas again.
function limits.release(task, keep_paid)
  local held = has_flag(task, FLAG.HOLDS_PERMITS)
  if not keep_paid and has_flag(task, FLAG.HAS_BUDGET) and not task.is_remote then
    -- Refund the unspent part of the declared cost. A task that never reported its spending is
    -- assumed to have spent the whole cost.
    if has_flag(task, FLAG.REPORTED_SPENDING) then refund(task, limits.cost_of(task)) end
    redis.pcall('HDEL', key('budget:', task.id), 'paid')
  end
  remove_flag(task, '[' .. FLAG.HOLDS_PERMITS .. FLAG.EXCLUSIVE .. ']')
  if not keep_paid then remove_flag(task, FLAG.PAID_LIMITS) end
  if not held then return end
  if not limits.is_shard_0 then
    send_to_shard(0, 'release', task.id, string.format('%.0f', now_us))
  end
  local is_first_run = task.state == STATE.RUNNING and task.version == 2
  if not is_first_run then redis.call('ZREM', KEYS[1] .. 'due', DUE.KEPT_PERMITS .. task.id) end
  for _, limiter in ipairs(limits.limiters_of(task)) do
    local holders = release_of(limiter).holders
    holders[#holders + 1] = task.id
  end
  if not is_in_batch then write_releases() end
end

-- Lets a ready task keep the permits of its last run, and sets a timer that releases them after a
-- minute. Timers only fire when a worker calls Redis, and the workers that can run this task may
-- be gone. So this wakes any worker of the queue.
function limits.keep_for_a_minute(task)
  local KEPT_MS = 60000
  local until_ms = string.format('%.0f', now + KEPT_MS)
  redis.call('ZADD', KEYS[1] .. 'due', until_ms, DUE.KEPT_PERMITS .. task.id)
  add_markers(task.queue, '*', 1)
end

-- Handles the timer DUE.KEPT_PERMITS: releases the task's permits if it has not restarted.
function limits.stop_keeping(task)
  if task.state ~= STATE.READY or not has_flag(task, FLAG.HOLDS_PERMITS) then return end
  limits.release(task, true)
  save_record(task)
  add_event(task.id, 'limit-permits-released', task)
end

-- Charges a run's cost and releases the task's permits when the run ends. `kind` is the run's
-- OUTCOME, and `units` is its actual cost, or nil.
function limits.end_claim(task, kind, units)
  if units then limits.charge_run(task, task.fence, units) end
  local keep_paid = kind == OUTCOME.RELEASE
    or kind == OUTCOME.SUSPEND
    or kind == OUTCOME.PARK
    or kind == OUTCOME.REROUTE
    or kind == OUTCOME.HOLD
    or kind == OUTCOME.SET_UNIQUE
  if keep_paid then limits.keep_paid(task) end
  limits.release(task, keep_paid)
end

-- Returns whether any limit, pause or waiting task exists. The result is cached for this call.
function limits.any_set()
  if limits.known == nil then
    limits.known = redis.call(
      'EXISTS',
      KEYS[1] .. 'limits',
      KEYS[1] .. 'pauses',
      KEYS[1] .. 'limits-with-waiting'
    ) > 0
  end
  return limits.known
end

-- Returns the earliest of `next_due` and the limiter timers that this call has set. A `busy`
-- worker may not call again in time to fire such a timer, so another worker is woken to do that.
function limits.next_due(next_due, busy)
  local next_wake_ms = limits.next_wake_ms
  local first_waiting = limits.first_waiting
  if not next_wake_ms then return next_due end
  if busy and first_waiting and needs_timekeeper then
    wake_workers(first_waiting.queue, ready_list_of(first_waiting), 1)
  end
  return math.min(next_wake_ms, next_due or next_wake_ms)
end

return limits
