--[[
tasks/finish: stores the outcomes of claims, and claims the next tasks, in one round trip.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  claimant  as in tasks/claim
ARGV[2]  nonce     as in tasks/claim
ARGV[3]  want      how many to claim, 0 for none
ARGV[4]  lease_ms  as in tasks/claim
ARGV[5]  queues    as in tasks/claim
ARGV[6]  served    as in tasks/claim
ARGV[7...]         outcomes, of about 256 KiB with their records, each:
         kind      s succeeded | t retry | f failed for good | z snooze | l release | c cancelled |
                   p suspend | k snooze, and pause a limit for all | h reroute, see tasks/lib/reroute;
                   "<kind> <units>": all that the run has spent, see limits/spend
         member    "id|fence": the claim
         delay_ms  for t, z, k and h; for p its timeout, 0 for none;
                   for s 0, or the verdicts of conditions on the result, see flows/lib/resolve_edges
         body      JSON: the result (s), the error (t, f, c, h), the wait (p, see tasks/lib/suspend); k: a slot, see
                   limits/lib/limit_state; z, l: the reason as text, see tasks/lib/put_backs

Returns  {{verdict, ...}, {id, record, ...}, next_due_ms, more, routes, waited_ms[, {request, ...}]}
         verdict   "ok" stored | "duplicate" stored before by this claim |
                   "stale" the claim is no longer held: nothing was changed |
                   "dependency-cycle", "senseless-wait" for p: the task is a dead letter instead

The members of ZSET lease are id|fence, so being one is the proof of a claim. The first write is a ZREM, which Redis
allows at maxmemory, and then it allows all that follows in the script.
]]
--- @include lib/clock
--- @include lib/event
--- @include tasks/lib/queue
--- @include tasks/lib/ready_lists
--- @include tasks/lib/plain_finish
local plain_verdicts = finish_plain()
local plain_reply = plain_verdicts
  and (ARG.want == '0' and { {}, -1, 0, -1, -1 } or claim_plain(false))
if plain_reply then
  write_counters()
  write_events()
  return { plain_verdicts, unpack(plain_reply) }
end
--- @include tasks/lib/record
--- @include tasks/lib/make_ready
-- In a function of its own: see "What a call costs" in lua/README.md.
local function finish()
  --- @include tasks/lib/suspend
  --- @include tasks/lib/finalize_task
  --- @include tasks/lib/promote
  --- @include tasks/lib/grant_claims
  local records, due = {}, {}

  local function write_records()
    if #records > 0 then redis.call('MSET', unpack(records)) end
    if #due > 0 then redis.call('ZADD', KEYS[1] .. 'due', unpack(due)) end
    records, due = {}, {}
  end

  local function put_back(task, state, delay_ms, body, what)
    task.state, task.version, task.since, task.worker = state, task.version + 1, now, '-'
    local size = #records
    records[size + 1] = KEYS[1] .. 't:' .. task.id
    records[size + 2] = format_record(task, store_outcome(task, body))
    if state == 'd' then
      due[#due + 1] = string.format('%.0f', now + delay_ms)
      due[#due + 1] = task.id
      change_counter(task.queue, 'scheduled', 1)
      change_counter(task.queue, 'bytes', task_bytes(task))
    else
      make_ready(task, true)
    end
    add_event(task.id, what, task, state == 'd' and string.format('%.0f', delay_ms) or '')
  end

  local function retry(task, delay_ms, body)
    if end_if_cancelled(task, 'cancelled while it ran') then return end
    change_counter(task.queue, 'retried', 1)
    forget_put_backs(task)
    put_back(task, 'd', delay_ms, body, 'retrying')
  end

  local function snooze_or_release(task, delay_ms, kind, body)
    task.attempt = math.max(0, task.attempt - 1)
    if end_if_cancelled(task, 'cancelled while it ran') then return end
    count_put_back(task, kind == 'h' and 'a worker could not read its arguments' or body)
    if kind == 'z' then
      put_back(task, 'd', delay_ms, nil, 'snoozed')
    elseif kind == 'h' then
      put_back(task, 'd', delay_ms, body, 'rerouted')
      get_reroute().offer(task, delay_ms, body)
    else
      put_back(task, 'q', 0, nil, 'released')
    end
  end

  -- Suspends the task. An invalid wait makes a dead letter.
  local function wait_or_fail(task, timeout_ms, body)
    task.attempt = math.max(0, task.attempt - 1)
    if end_if_cancelled(task, 'cancelled while it ran') then return 'ok' end
    forget_put_backs(task)
    write_records() -- it may wait for one of these, whose record then gets a flag
    local verdict, path = get_waits().suspend(task, timeout_ms, body)
    if verdict == 'ok' then return 'ok' end
    local error = {
      type = 'InvalidWait',
      reason = verdict,
      message = 'its wait is invalid, or it has had 1,000 waits',
    }
    if verdict == 'dependency-cycle' then error = get_waits().cycle_error(path) end
    end_task(task, STATE.FAILED, cjson.encode(error), verdict)
    return verdict
  end

  local function commit(task, kind, delay_ms, body)
    change_counter(task.queue, 'running', -1)
    if
      kind ~= 's' and (#kind > 1 or kind == 'k')
      or has_any_flag(task, FLAG.HOLDS_SLOTS .. FLAG.PAID_LIMITS)
    then
      local is_rate_limited = string.sub(kind, 1, 1) == 'k'
      kind = get_limits().end_claim(task, kind, delay_ms, body)
      if is_rate_limited then body = 'its handler raised RateLimited' end -- it is a snooze from here on
    end
    if kind == 's' then
      end_task(task, STATE.SUCCEEDED, body, '')
    elseif kind == 'f' then
      end_task(task, STATE.FAILED, body, string.match(body, '"reason":"([^"]*)"'))
    elseif kind == 'c' then
      local timed_out = has_flag(task, FLAG.TOTAL_TIMEOUT_PASSED)
      end_task(
        task,
        timed_out and 'f' or 'c',
        timed_out and reason_json('deadline', 'its total timeout passed') or body,
        timed_out and 'deadline' or ''
      )
    elseif kind == 't' then
      retry(task, delay_ms, body)
    elseif kind == 'p' then
      return wait_or_fail(task, delay_ms, body)
    else
      snooze_or_release(task, delay_ms, kind, body)
    end
    return 'ok'
  end

  local function commit_all()
    local FIRST, members, keys, verdicts = 7, {}, {}, {}
    for at = FIRST, #ARGV, 4 do
      members[#members + 1] = ARGV[at + 1]
      keys[#keys + 1] = KEYS[1] .. 't:' .. string.sub(ARGV[at + 1], 1, 22)
    end
    if #members == 0 then return verdicts end
    local leased = redis.call('ZMSCORE', KEYS[1] .. 'lease', unpack(members))
    redis.call('ZREM', KEYS[1] .. 'lease', unpack(members))
    local texts = redis.call('MGET', unpack(keys))
    local seen, has_waits = {}, false
    for i, member in ipairs(members) do
      local at = FIRST + 4 * (i - 1)
      local id, fence = string.sub(member, 1, 22), string.sub(member, 24)
      -- a suspended task has set a flag in the records of those that it waits for
      local text = has_waits and redis.call('MGET', keys[i])[1] or texts[i]
      local task = text and parse_record(text)
      if seen[member] then
        verdicts[i] = 'duplicate'
      elseif leased[i] and task then
        task.id, seen[member] = id, true
        local delay_ms = tonumber(ARGV[at + 2])
        if not delay_ms then task.verdicts = ARGV[at + 2] end
        verdicts[i] = commit(task, ARGV[at], delay_ms or 0, ARGV[at + 3])
        has_waits = has_waits or ARGV[at] ~= 's' and string.sub(ARGV[at], 1, 1) == 'p'
      elseif task and task.fence == fence and task.state ~= STATE.RUNNING then
        verdicts[i] = 'duplicate'
      else
        verdicts[i] = 'stale'
        if leased[i] then add_unreadable_dead_letter(id) end
        local known = task or { version = 0, fence = '0', queue = '-', name = '-' }
        add_event(id, 'stale-outcome', known, fence)
      end
    end
    return verdicts
  end

  local verdicts = plain_verdicts or commit_all()
  write_records()
  propagate_completions()

  local want = tonumber(ARG.want)
  local reply, more, next_due, waited_ms = {}, 0, nil, nil
  if want > 0 then
    reply = find_previous_grant(ARG.claimant, ARG.nonce)
    if not reply then
      next_due, checks_left = promote(), checks_left - math.min(16, #verdicts)
      local tasks
      tasks, more, next_due = choose_tasks(ARG.queues, ARG.served, want, ARG.claimant, next_due)
      reply, waited_ms = grant_claims(tasks, ARG.claimant, ARG.nonce, tonumber(ARG.lease_ms))
    end
  end
  flush_changes()
  if limits_module then next_due = limits_module.next_due(next_due, want == 0 or #reply > 0) end
  local wait_ms = next_due and math.max(0, math.floor(next_due - now)) or -1
  local requests = limits_module
    and limits_module.shared_module
    and limits_module.shared_module.requests
  local routes = want > 0 and redis.call('SCARD', KEYS[1] .. 'routes') or -1
  return { verdicts, reply, wait_ms, more, routes, waited_ms or -1, requests }
end
return finish()
