--[[
limits/lib/limit_state: keeps the state of limits: who holds a slot, what was spent, which tasks wait.

HASH limits: name -> "<rate> <period_us> <burst> <b bucket | s sliding window> <concurrency>
<q queue | o cancel-oldest | n cancel-newest | s skip> <budget> <budget_ms> <the definition as JSON>"; 0: none.
On several shards the window's letter is a capital: the limit is shared, see limits/lib/shared_limits.
A task counts against the limits in its option l, "<limit>" or "<limit>:<key>", and always against
queue:<queue>, task:<name> and tenant:<tenant>. Each of these texts is a slot name with its own state. The limit
that applies to it has the same name, or else the name before its first colon.

  ZSET slots:<slot>          ids that hold a slot, scored by when they were created
  STRING bucket:<slot>       when the bucket is full again, in microseconds
  LIST window:<slot>         the last starts, in microseconds, no more than the rate
  STRING spent:<slot>        units spent in this period; expires with it
  ZSET limit-waiting:<slot>  entries of ready lists that may not start yet, best first
  SET limits-with-waiting    slots that have any
  ZSET pauses                slot or limit -> until when nothing starts, in milliseconds

A task that waits for a limit is still ready: state, counters and version are as in its ready list. The due
member l<slot> says when to look at a slot again; the end of a task that holds a slot lets the next one start
at once. Flags of a record: h it holds slots, g it has paid rate and budget. Both survive a crash, so recovery
waits for no limit. But h is kept for a minute only, until the due member h<id>, so that a task which nobody
starts does not hold up others. Flag i: it has reported what it spends, so its declared cost no longer counts.

Nearly every script includes this and few calls need it, so its functions are made on first use.
]]
--- @include shards/lib/outbox
--- @include lib/work
local limits_module = nil

local function get_limits()
  if limits_module then return limits_module end
  local WAKE_MAX, LATE_MS, STARTS_SHOWN = 20, 1000, 1000
  local STRICT, FOR_EVER = 35184372088832, 9007199254740992
  local definitions, pauses, any_pause, limits = {}, {}, nil, { FOR_EVER = FOR_EVER }
  limits_module = limits
  --- @include limits/lib/budget
  limits.is_shard_0 = string.sub(KEYS[1], -4) == '.0}:'

  local function key(kind, slot)
    return KEYS[1] .. kind .. slot
  end

  -- Returns what a command finds; nil when the key is of another type.
  local function read_or_nil(...)
    local answer = redis.pcall(...)
    if type(answer) == 'table' and answer.err then return nil end
    return answer or nil
  end

  -- Returns the names of all slots that a task counts against, whether a limit is set or not.
  function limits.slots_of(task)
    local names = { 'queue:' .. task.queue, 'task:' .. task.name }
    local tenant = option(task, OPTION.TENANT)
    if tenant then names[3] = 'tenant:' .. tenant end
    for name in string.gmatch(option(task, OPTION.LIMITS) or '', '[^,]+') do
      names[#names + 1] = name
    end
    return names
  end

  local function read_limit(text)
    local rate, period, burst, window, concurrency, policy, budget, budget_ms =
      string.match(text, '^(%d+) (%d+) (%d+) (%a) (%d+) (%l) ([%d.]+) (%d+) ')
    if not rate then return false end
    local limit = {
      rate = tonumber(rate),
      period_us = tonumber(period),
      concurrency = tonumber(concurrency),
      window = window == 's' or window == 'S',
      is_shared = window == 'B' or window == 'S',
      policy = policy,
      budget = tonumber(budget),
      budget_ms = tonumber(budget_ms),
    }
    limit.is_remote = limit.is_shared and not limits.is_shard_0
    if limit.rate > 0 then
      limit.step_us = limit.period_us / limit.rate
      -- how far ahead of its step a start may be: the burst, or else how late a claim may come
      limit.slack_us = tonumber(burst) > 0 and (burst - 1) * limit.step_us
        or math.max(50000, limit.period_us / 60)
    end
    return limit
  end

  -- Returns the limit that applies to a slot, or false.
  function limits.get(slot)
    local limit = definitions[slot]
    if limit == nil then
      local texts = read_or_nil('HMGET', KEYS[1] .. 'limits', slot, string.match(slot, '^[^:]*'))
        or {}
      local text = texts[1] or texts[2]
      limit = text and read_limit(text) or false
      definitions[slot] = limit
    end
    return limit
  end

  -- Returns until when a slot or its limit is paused; nil when neither is.
  function limits.paused_until(slot)
    local until_ms = pauses[slot]
    if any_pause == nil then any_pause = redis.call('EXISTS', KEYS[1] .. 'pauses') == 1 end
    if not any_pause then return nil end
    if not until_ms then
      local scores = read_or_nil('ZMSCORE', KEYS[1] .. 'pauses', slot, string.match(slot, '^[^:]*'))
        or {}
      until_ms = math.max(tonumber(scores[1] or 0), tonumber(scores[2] or 0))
      pauses[slot] = until_ms
    end
    return until_ms > now and until_ms or nil
  end

  function limits.count_held(slot)
    return read_or_nil('ZCARD', key('slots:', slot)) or 0
  end

  function limits.cost_of(task)
    return has_flag(task, FLAG.REPORTED_SPENDING) and 0
      or tonumber(option(task, OPTION.COST) or '1')
  end

  function limits.units_spent(slot)
    return tonumber(read_or_nil('GET', key('spent:', slot)) or '0') or 0
  end

  -- Returns the end of the current period of a budget.
  function limits.period_end(limit)
    return (math.floor(now / limit.budget_ms) + 1) * limit.budget_ms
  end

  -- A task that costs more than the whole budget may start in a new period.
  function limits.fits_budget(slot, limit, cost)
    local spent = limits.units_spent(slot)
    return spent == 0 or spent < limit.budget and spent + cost <= limit.budget
  end

  function limits.spend(slot, limit, units)
    if units == 0 then return end
    -- INCRBYFLOAT makes Redis 6.2 write behind its arguments when the script had a longer command before
    local spent = string.gsub(
      string.format('%.6f', math.max(0, limits.units_spent(slot) + units)),
      '%.?0+$',
      ''
    )
    redis.call(
      'SET',
      key('spent:', slot),
      spent,
      'PXAT',
      string.format('%.0f', limits.period_end(limit))
    )
  end

  -- Returns when a bucket is full again. After a change of the limit the stored value may be far too late.
  local function full_at(slot, limit)
    local full_us = tonumber(read_or_nil('GET', key('bucket:', slot)) or '0') or 0
    if full_us > now_us + limit.slack_us + limit.step_us + 1 then return now_us + limit.slack_us end
    return math.max(now_us, full_us)
  end

  -- Returns how many tasks the rate lets start now, at most `starts_max`, and when the next may, in microseconds.
  function limits.free_starts(slot, limit, starts_max)
    if limit.window then
      local starts = read_or_nil(
        'LRANGE',
        key('window:', slot),
        -limit.rate,
        math.min(-1, starts_max - 1 - limit.rate)
      ) or {}
      local length = math.min(read_or_nil('LLEN', key('window:', slot)) or 0, limit.rate)
      local free = limit.rate - length
      for _, start in ipairs(starts) do
        local again = (tonumber(start) or 0) + limit.period_us
        if again > now_us then return math.min(free, starts_max), again end
        free = free + 1
      end
      return math.min(free, starts_max), now_us + limit.period_us
    end
    local full_us = full_at(slot, limit)
    local free =
      math.min(starts_max, math.floor((now_us - full_us + limit.slack_us) / limit.step_us) + 1)
    if free < 0 then free = 0 end
    return free, full_us + free * limit.step_us - limit.slack_us
  end

  function limits.use_start(slot, limit)
    if limit.window then
      redis.pcall('RPUSH', key('window:', slot), string.format('%.0f', now_us))
      redis.pcall('LTRIM', key('window:', slot), -limit.rate, -1)
      redis.call('PEXPIRE', key('window:', slot), math.ceil(limit.period_us / 1000))
      return
    end
    local full_us = full_at(slot, limit) + limit.step_us
    redis.call(
      'SET',
      key('bucket:', slot),
      string.format('%.1f', full_us),
      'PX',
      math.ceil((full_us - now_us) / 1000) + 1
    )
  end

  -- Looks at the waiting tasks of a slot again at that time.
  function limits.wake_at(slot, at_ms)
    if at_ms >= FOR_EVER then return end
    redis.call('ZADD', KEYS[1] .. 'due', 'LT', string.format('%.0f', at_ms), DUE.LIMIT_ROOM .. slot)
    limits.next_wake_ms = math.min(limits.next_wake_ms or at_ms, at_ms)
  end

  -- Returns the rank of an entry among waiting tasks: as in a ready list, but comparable between queues.
  local function waiting_rank(task, entry)
    local strict = get_queue_settings(task.queue).strict
    local score = tonumber(ready_rank(entry, ready_list_of(task), strict))
      - (strict and 2 * STRICT or 0)
    return string.format('%.0f', score)
  end

  -- entries: {task, entry, ...}. wake_ms: when the first may run; FOR_EVER when a task must end first.
  -- again: they have waited here before, so there is no event.
  function limits.add_waiting(slot, entries, wake_ms, again)
    local scored = {}
    for i = 1, #entries, 2 do
      local task = entries[i]
      scored[i], scored[i + 1] = waiting_rank(task, entries[i + 1]), entries[i + 1]
      change_counter(task.queue, 'parked', 1)
      if not again then add_event(task.id, 'waiting-for-limit', task, slot) end
    end
    limits.first_waiting = entries[1]
    for first = 1, #scored, 2000 do
      local some = { unpack(scored, first, math.min(first + 1999, #scored)) }
      if read_or_nil('ZADD', key('limit-waiting:', slot), unpack(some)) == nil then
        redis.call('UNLINK', key('limit-waiting:', slot))
        redis.call('ZADD', key('limit-waiting:', slot), unpack(some))
      end
    end
    redis.call('SADD', KEYS[1] .. 'limits-with-waiting', slot)
    limits.wake_at(slot, wake_ms)
  end

  -- Returns the forms that the entry of a ready task may have.
  function limits.entries_of(task)
    return task.id, task.id .. encode_ms(tonumber(task.since))
  end

  -- Returns where a ready task waits: slot, position from 0, and how many wait there; or nil.
  function limits.find_waiting(task)
    local plain, stamped = limits.entries_of(task)
    for _, slot in ipairs(limits.slots_of(task)) do
      local at = read_or_nil('ZRANK', key('limit-waiting:', slot), plain)
        or read_or_nil('ZRANK', key('limit-waiting:', slot), stamped)
      if at then return slot, at, read_or_nil('ZCARD', key('limit-waiting:', slot)) end
    end
    return nil
  end

  local function clean_up_if_empty(slot)
    if read_or_nil('ZCARD', key('limit-waiting:', slot)) ~= 0 then return false end
    redis.call('SREM', KEYS[1] .. 'limits-with-waiting', slot)
    if
      (limits.get(slot) or {}).is_shared and redis.call('EXISTS', key('limit-remote:', slot)) == 1
    then
      return true
    end
    if not read_or_nil('ZSCORE', KEYS[1] .. 'pauses', slot) then
      redis.call('ZREM', KEYS[1] .. 'due', DUE.LIMIT_ROOM .. slot)
    end
    return true
  end

  -- A ready task no longer waits for limits, because it has started or ended.
  function limits.remove_waiting(task)
    local plain, stamped = limits.entries_of(task)
    local slots = limits.slots_of(task)
    if not limits.is_shard_0 then slots[#slots + 1] = '~asking' end
    for _, slot in ipairs(slots) do
      if (read_or_nil('ZREM', key('limit-waiting:', slot), plain, stamped) or 0) > 0 then
        clean_up_if_empty(slot)
        local limit = limits.get(slot)
        if limit and limit.is_remote and limit.policy ~= 'q' then
          send_to_shard(0, 'withdraw', task.id, slot)
        end
      end
    end
  end

  -- Returns how many waiting tasks of a slot may run now, and when to look again: FOR_EVER when a task must end
  -- first. Tasks that were made claimable but are not claimed, because no worker serves them, must not hold up
  -- others: so there is another look after LATE_MS.
  function limits.free_places(slot, first)
    local until_ms, limit = limits.paused_until(slot), limits.get(slot)
    if until_ms then return 0, until_ms end
    if not limit then return WAKE_MAX, now end
    local room = math.min(
      WAKE_MAX,
      limit.concurrency > 0 and limit.concurrency - limits.count_held(slot) or WAKE_MAX
    )
    local later = now + (room == WAKE_MAX and LATE_MS / 5 or LATE_MS) -- there may be room for more
    if room <= 0 then return 0, FOR_EVER end
    if first and has_flag(first, FLAG.PAID_LIMITS) then return 1, later end -- it has paid already
    if limit.rate > 0 then
      local starts, next_us = limits.free_starts(slot, limit, WAKE_MAX)
      local next_ms = math.ceil(next_us / 1000)
      if starts == 0 then return 0, next_ms end
      room, later = math.min(room, starts), math.min(later, next_ms)
    end
    if
      limit.budget > 0
      and (first or limit.is_shared)
      and not limits.fits_budget(slot, limit, first and limits.cost_of(first) or 0)
    then
      return 0, limits.period_end(limit)
    end
    return room, later
  end

  -- Returns the state of a slot as limits/get returns it.
  function limits.describe(slot)
    local texts = read_or_nil('HMGET', KEYS[1] .. 'limits', slot, string.match(slot, '^[^:]*'))
      or {}
    local limit, until_ms = limits.get(slot), limits.paused_until(slot)
    local best = (read_or_nil('ZRANGE', key('limit-waiting:', slot), 0, 0) or {})[1]
    local room, later = limits.free_places(slot, best and load_record(string.sub(best, 1, 22)))
    return {
      slot,
      texts[1] and 1 or 0,
      texts[1] or texts[2] or false,
      not until_ms and 0 or until_ms >= FOR_EVER and -1 or until_ms - now,
      limits.count_held(slot),
      tostring(limits.units_spent(slot)),
      read_or_nil('ZCARD', key('limit-waiting:', slot)) or 0,
      limit and limit.rate > 0 and (limits.free_starts(slot, limit, STARTS_SHOWN)) or -1,
      room > 0 and 0 or later >= FOR_EVER and -1 or math.max(0, later - now),
    }
  end

  local function older(entry, other)
    local moment, others = ready_ms_of(entry), ready_ms_of(other)
    return moment < others or moment == others and entry < other
  end

  -- Puts an entry near the head of its ready list, behind those that are older.
  local function push_by_age(task, entry)
    local AHEAD_MAX, list = 100, ready_list_of(task)
    local key_of_list = KEYS[1] .. 'ready:' .. task.queue .. ':' .. list
    local head = redis.call('LINDEX', key_of_list, 0)
    if not head or older(entry, head) then return push_ready(task.queue, list, { entry }, true) end
    local first = redis.call('LRANGE', key_of_list, 0, AHEAD_MAX)
    spend_work(WORK.PER_TRANSITION * #first / 50)
    wake_workers(task.queue, list, 1)
    for _, other in ipairs(first) do
      if older(entry, other) then
        return redis.call('LINSERT', key_of_list, 'BEFORE', other, entry)
      end
    end
    redis.call('LINSERT', key_of_list, 'AFTER', first[#first], entry)
  end

  limits.push_by_age = push_by_age

  local function move_back(slot, amount)
    local popped, found = read_or_nil('ZPOPMIN', key('limit-waiting:', slot), amount) or {}, 0
    for i = #popped - 1, 1, -2 do -- the best one last, so that it finds its place quickly
      local task = load_record(string.sub(popped[i], 1, 22))
      if task and task.state == STATE.READY then
        push_by_age(task, popped[i])
        change_counter(task.queue, 'invited', 1)
        if (limits.get(slot) or {}).is_shared then limits.shared().invite(slot, task.id) end
        found = found + 1
      end
    end
    spend_work(WORK.PER_TRANSITION * #popped / 2)
    return #popped / 2, found
  end

  function limits.shared()
    if limits.shared_module then return limits.shared_module end
    --- @include limits/lib/shared_limits
    limits.shared_module = shared
    return shared
  end

  -- Puts waiting tasks that may run now back into their ready lists, the best ones first.
  function limits.wake(slot)
    if slot == '~asking' or (limits.get(slot) or {}).is_shared then
      return limits.shared().wake(slot)
    end
    local best = read_or_nil('ZRANGE', key('limit-waiting:', slot), 0, 0)
    if not best or not best[1] then return end
    local first = load_record(string.sub(best[1], 1, 22))
    local room, later = limits.free_places(slot, first)
    limits.first_waiting = limits.first_waiting or first
    while room > 0 do
      local popped, found =
        move_back(slot, math.min(room, math.max(1, math.floor(work_left / WORK.PER_TRANSITION))))
      room = popped == 0 and 0 or room - found
      if room > 0 and work_left <= 0 then
        room, later = 0, now
      end
    end
    if not clean_up_if_empty(slot) then limits.wake_at(slot, later) end
  end

  -- A longer pause stays.
  function limits.pause(slot, until_ms)
    redis.pcall('ZADD', KEYS[1] .. 'pauses', 'GT', string.format('%.0f', until_ms), slot)
    pauses, any_pause = {}, nil
    limits.wake_at(slot, until_ms)
  end

  function limits.resume(slot)
    redis.pcall('ZREM', KEYS[1] .. 'pauses', slot)
    pauses, any_pause = {}, nil
    if not clean_up_if_empty(slot) then limits.wake(slot) end
  end

  -- The due member l<slot> was reached.
  function limits.handle_due(slot)
    redis.pcall('ZREMRANGEBYSCORE', KEYS[1] .. 'pauses', '-inf', now)
    limits.wake(slot)
  end

  -- extra: units to book. Negative ones give back what was charged at started_ms, but only within the same period.
  function limits.correct_spent(slot, extra, started_ms)
    local limit = limits.get(slot)
    if not limit or limit.budget == 0 then return end
    if limit.is_remote then
      return send_to_shard(
        0,
        'spend',
        slot,
        string.format('%.6f', extra),
        string.format('%.0f', started_ms)
      )
    end
    local same = math.floor(now / limit.budget_ms) == math.floor(started_ms / limit.budget_ms)
    if extra > 0 or same then limits.spend(slot, limit, extra) end
    if extra < 0 and same then limits.wake(slot) end
  end

  local function has_budget(task)
    for _, slot in ipairs(limits.slots_of(task)) do
      if (limits.get(slot) or { budget = 0 }).budget > 0 then return true end
    end
    return false
  end

  -- Books what a run has spent so far. The first report of a task replaces the declared cost that it has paid.
  -- The caller writes the record.
  function limits.book(task, fence, total)
    if not has_budget(task) then return end
    local units, refund =
      raise_total(task, fence, total),
      has_flag(task, FLAG.PAID_LIMITS) and limits.cost_of(task) or 0
    local paid_ms = refund > 0 and (budget_field(task, 'paid') or tonumber(task.since))
    add_flag(task, FLAG.REPORTED_SPENDING)
    for _, slot in ipairs(limits.slots_of(task)) do
      if units > 0 then limits.correct_spent(slot, units, now) end
      if paid_ms then limits.correct_spent(slot, -refund, paid_ms) end
    end
  end

  -- A run ends, and the next one does not pay again: notes the period to which a later report gives the cost back.
  function limits.keep_paid(task)
    if
      not has_flag(task, FLAG.PAID_LIMITS)
      or has_flag(task, FLAG.REPORTED_SPENDING)
      or not has_budget(task)
    then
      return
    end
    if not budget_field(task, 'paid') then set_budget_field(task, 'paid', tonumber(task.since)) end
  end

  -- Releases the slots of a claim that has ended. keep_paid: the task will run again at no further cost.
  function limits.release(task, keep_paid)
    local held = has_flag(task, FLAG.HOLDS_SLOTS)
    if not keep_paid and has_flag(task, FLAG.HAS_BUDGET) then
      redis.pcall('HDEL', key('budget:', task.id), 'paid')
    end
    remove_flag(task, keep_paid and 'h' or '[hg]')
    if not held then return end
    if not limits.is_shard_0 then
      send_to_shard(0, 'release', task.id, string.format('%.0f', now_us))
    end
    redis.call('ZREM', KEYS[1] .. 'due', DUE.KEPT_SLOTS .. task.id)
    for _, slot in ipairs(limits.slots_of(task)) do
      if read_or_nil('ZREM', key('slots:', slot), task.id) == 1 then limits.wake(slot) end
    end
  end

  -- A ready task keeps the slots of its last run for a minute. A worker is woken to learn of that moment,
  -- because those that serve the task may be gone.
  function limits.keep_for_a_minute(task)
    local KEPT_MS = 60000
    redis.call(
      'ZADD',
      KEYS[1] .. 'due',
      string.format('%.0f', now + KEPT_MS),
      DUE.KEPT_SLOTS .. task.id
    )
    add_markers(task.queue, '*', 1)
  end

  -- The due member h<id> was reached and nobody has started the task: it will need slots again.
  function limits.stop_keeping(task)
    if task.state ~= STATE.READY or not has_flag(task, FLAG.HOLDS_SLOTS) then return end
    limits.release(task, true)
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
    add_event(task.id, 'limit-slots-released', task)
  end

  -- Ends a claim with an OUTCOME. `units` is what the run has really cost, or nil.
  function limits.end_claim(task, kind, units)
    if units then limits.book(task, task.fence, units) end
    local keep_paid = kind == OUTCOME.RELEASE or kind == OUTCOME.SUSPEND or kind == OUTCOME.REROUTE
    if keep_paid then limits.keep_paid(task) end
    limits.release(task, keep_paid)
  end

  -- Whether any limit or pause exists; read once in a call.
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

  -- Returns the next due moment, including those that this call has set for waiting tasks. busy: the caller has
  -- other work until then, so another worker must be woken to learn of it.
  function limits.next_due(next_due, busy)
    local next_wake_ms, first_waiting = limits.next_wake_ms, limits.first_waiting
    if not next_wake_ms then return next_due end
    if busy and first_waiting then
      wake_workers(first_waiting.queue, ready_list_of(first_waiting), 1)
    end
    return math.min(next_wake_ms, next_due or next_wake_ms)
  end

  return limits
end
