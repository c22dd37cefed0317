--[[
tasks/finish: stores the outcomes of finished runs and claims new tasks, in one round trip.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  claimant    the name of the claiming worker or agent, as in tasks/claim
ARGV[2]  nonce       a unique ID for this call, which must stay the same in a retry
ARGV[3]  want        the maximum number of new tasks to claim, which may be 0
ARGV[4]  lease_ms    the lease duration; see tasks/lib/worker_lease
ARGV[5]  queues      the queues to claim from, as in tasks/claim
ARGV[6]  served      the routes that the caller can run, as in tasks/claim
ARGV[7]  release     the release name of the worker's code; "-" if it is not known
ARGV[8]  prefetch    how many tasks to claim beyond `want`. They have to wait for a slot, so only
                     the fast path grants them, whose tasks lose nothing by waiting or by a crash
ARGV[9...] outcomes  the outcomes to store. Together with their tasks' records, they should not
                     exceed about 256 KiB. Each outcome has four arguments:
         kind      an OUTCOME, which says how the run ended, or the long form described below
         member    the claim, "id|fence"
         delay_ms  the delay until the next run. For SUSPEND and HOLD, 0 means indefinitely. For
                   SUCCEEDED, pass 0, or which of a flow's conditions the result meets; see
                   flows/lib/resolve_edges
         body      SUCCEEDED: the result as JSON
                   RETRY, RETRY_STEP, CANCELLED, REROUTE: the error as JSON
                   FAILED: the error as JSON. An optional second line has a shorter version,
                     which is stored instead if Redis is nearly full
                   HOLD: the error as JSON, or "" to keep the error that the task has
                   SUSPEND: the wait as JSON, see tasks/lib/suspend
                   CONTINUE: the new arguments. An optional second line replaces OPTION.HEADERS
                   RATE_LIMITED: the limiter to pause, see limits/lib/limit_state
                   SET_LIMITS: the value for OPTION.LIMITS
                   SET_UNIQUE: option fields for the spec line, or "" if the task only gets a delay
                   SNOOZE, PARK, RELEASE, INTERRUPTED: the reason as text, see tasks/lib/put_backs

Returns  {{status, ...}, {id, record, ...}, next_due_ms, more, routes, waited_ms[, {request, ...}]}
         The fields after the statuses are as in tasks/claim. Each outcome gets one status:
         "ok"                the outcome was stored
         "duplicate"         an earlier call has already stored this claim's outcome
         "stale"             the claim is no longer held, and the outcome was ignored
         "dependency-cycle"  the SUSPEND would deadlock, so the task became a dead letter
         "senseless-wait"    the SUSPEND had an invalid body, so the task became a dead letter

The long form of `kind` is "<OUTCOME> <units> <tokens> <last_write>[ <remark>]":

  units       the total that the run has spent, or "-" if it has reported nothing
  tokens      the total that the task's limits are charged, unless `units` is "-"
  last_write  the serial number of the run's last write. If Redis has lost that write, the outcome
              is discarded and the task runs again; see journal/lib/writes
  remark      "1" if the handler has clean-up steps left, or "0" if it has none; see
              tasks/lib/clean_up_run. "c" means that the handler stays in the run cache

If a handler returns while signals to its unique key are unread, it is normally started again
instead of succeeding; see tasks/lib/unread_signals.

A claim is valid if its "id|fence" is a member of ZSET lease. The script's first write is a ZREM,
which Redis accepts at maxmemory, so outcomes can be stored on a full Redis.

The fast path (tasks/lib/plain_finish) is tried first. If it does not apply, `commit` updates each
task's limits and handles held or cancelled tasks. `change_state` then maps the OUTCOME to the
task's next state.
]]
--- @inline lib/clock lib/event tasks/lib/queue tasks/lib/ready_lists tasks/lib/idle_peers
--- @inline tasks/lib/worker_lease tasks/lib/lease tasks/lib/plain_spec tasks/lib/plain_claim
--- @inline history/lib/writer tasks/lib/reply_lists tasks/lib/keep_results tasks/lib/plain_finish
--- @import now from lib/clock
--- @import add_event, write_events from lib/event
--- @import notify_owner from lib/features
--- @import is_nearly_full from lib/memory_use
--- @import take_declared_key from catalog/lib/take_declared_key
--- @import history/lib/runs as task_runs
--- @import write_task_history from history/lib/writer
--- @import continue_as_new from journal/lib/continue
--- @import last_write_of from journal/lib/writes
--- @import spend_checks from limits/lib/checks
--- @import limits/lib/limit_state as limits
--- @import set_filled_limits from limits/lib/set_filled_limits
--- @import limits/lib/shared_limits as shared
--- @import limits/lib/step_limits as steps
--- @import limits/lib/woken_tasks as woken
--- @import tasks/lib/clean_up_run as clean_up_run
--- @import add_unreadable_dead_letter, end_if_cancelled, end_task from tasks/lib/finalize_task
--- @import flush_changes, propagate_completions, reason_json from tasks/lib/finalize_task
--- @import store_outcome from tasks/lib/finalize_task
--- @import choose_tasks, find_previous_grant, grant_claims from tasks/lib/grant_claims
--- @import next_call_hints from tasks/lib/grant_claims
--- @import tasks/lib/hold as hold
--- @import make_ready, task_bytes from tasks/lib/make_ready
--- @import gone_marker, gone_value from tasks/lib/mark_gone
--- @import claim_plain from tasks/lib/plain_claim
--- @import finish_plain from tasks/lib/plain_finish
--- @import promote from tasks/lib/promote
--- @import count_put_back, forget_put_backs from tasks/lib/put_backs
--- @import change_counter, write_counters from tasks/lib/queue
--- @import add_flag, enter_state, format_record, has_any_flag, has_flag from tasks/lib/record
--- @import is_worker_child, parse_record from tasks/lib/record
--- @import replace_spec, spec_of, with_option from tasks/lib/replace_spec
--- @import tasks/lib/reroute as reroute
--- @import tasks/lib/suspend as waits
--- @import tasks/lib/unread_signals as unread_signals

local plain_statuses = finish_plain(ARGV, ARG_INDEX.outcomes, ARG.release)
-- The tasks that waited for released permits need the general path.
local is_plain_so_far = plain_statuses and not is_loaded(limits)

local function end_plain_call(claim_reply)
  write_counters()
  write_task_history()
  write_events()
  return { plain_statuses, unpack(claim_reply) }
end

local want = tonumber(ARG.want)
local plain_want = want + ARG.prefetch
local is_claiming = plain_want > 0
if is_plain_so_far and not is_claiming then
  -- The caller wants no new tasks, so the reply's claim fields are placeholders.
  return end_plain_call({ {}, -1, 0, -1, -1 })
end

if is_plain_so_far then
  local claim_request = {
    claimant = ARG.claimant,
    nonce = ARG.nonce,
    want = plain_want,
    lease_ms = ARG.lease_ms,
    queues = ARG.queues,
    served = ARG.served,
  }
  local plain_reply = claim_plain(claim_request)
  if plain_reply then return end_plain_call(plain_reply) end
end

-- The general path. It handles everything that the fast path above cannot. If the fast path has
-- already stored the outcomes, only the claim is left to do.

-- Buffered MSET and ZADD arguments for the tasks that become ready or scheduled again.
-- write_records flushes them.
local records, due = {}, {}

local function write_records()
  if #records > 0 then redis.call('MSET', unpack(records)) end
  if #due > 0 then redis.call('ZADD', KEYS[1] .. 'due', unpack(due)) end
  records = {}
  due = {}
end

-- Makes a task ready or scheduled again. `body` is its last error or nil. `what` and `detail` are
-- the event's type and detail. The detail defaults to the delay.
local function put_back(task, state, delay_ms, body, what, detail)
  notify_owner('on_put_back', task, what)
  enter_state(task, state)
  task.worker = '-'
  if state == STATE.SCHEDULED then
    due[#due + 1] = string.format('%.0f', now + delay_ms)
    due[#due + 1] = task.id
    detail = detail or string.format('%.0f', delay_ms)
    change_counter(task.queue, 'scheduled', 1)
    change_counter(task.queue, 'bytes', task_bytes(task))
  else
    -- The task normally goes to the head of its ready list. A task that continues as new goes to
    -- the back, so that an endless task cannot starve others.
    make_ready(task, what ~= 'continued')
  end
  -- Format the record only after make_ready, which may add newly declared options to it.
  local size = #records
  records[size + 1] = KEYS[1] .. 't:' .. task.id
  records[size + 2] = format_record(task, store_outcome(task, body))
  add_event(task.id, what, task, detail)
end

local function retry(task, kind, delay_ms, body)
  -- Steps count their own attempts, so a step retry does not use up a task attempt.
  if kind == OUTCOME.RETRY_STEP then task.attempt = math.max(0, task.attempt - 1) end
  if end_if_cancelled(task) then return end
  change_counter(task.queue, 'retried', 1)
  task_runs.add(task, body)
  forget_put_backs(task)
  put_back(task, STATE.SCHEDULED, delay_ms, body, 'retrying')
end

local function snooze_or_release(task, delay_ms, kind, body)
  task.attempt = math.max(0, task.attempt - 1) -- This run does not use up an attempt.
  if end_if_cancelled(task) then return end
  local reason = kind == OUTCOME.REROUTE and 'a worker could not read its arguments' or body
  count_put_back(task, reason)
  if kind == OUTCOME.SNOOZE then
    put_back(task, STATE.SCHEDULED, delay_ms, nil, 'snoozed')
  elseif kind == OUTCOME.REROUTE then
    put_back(task, STATE.SCHEDULED, delay_ms, body, 'rerouted')
    reroute.offer(task, delay_ms, body)
  else
    if task.is_interrupted then task_runs.add_interrupted(task, body) end
    put_back(task, STATE.READY, 0, nil, 'released')
  end
end

local function hold_task(task, delay_ms, body)
  task.attempt = math.max(0, task.attempt - 1) -- This run does not use up an attempt.
  if end_if_cancelled(task) then return end
  count_put_back(task, 'the code of its worker did not match its journal')
  local held_for_ms = hold.begin(task, ARG.release, delay_ms)
  -- Record which release of the code failed to match the journal. The release name is stored
  -- inside the error, so that the two stay consistent when another worker tries the task and
  -- replaces the error.
  if string.sub(body, 1, 2) == '{"' and ARG.release ~= '-' then
    body = '{"release":' .. cjson.encode(ARG.release) .. ',' .. string.sub(body, 2)
  end
  put_back(task, STATE.SCHEDULED, held_for_ms, body, 'held', ARG.release)
end

-- Suspends the task, or dead-letters it if the wait is invalid.
local function wait_or_fail(task, timeout_ms, body)
  task.attempt = math.max(0, task.attempt - 1) -- This run does not use up an attempt.
  if end_if_cancelled(task) then return 'ok' end
  forget_put_backs(task)
  -- Flush the buffered records first. Suspending sets a flag in the records of the awaited tasks,
  -- and a later flush could overwrite that flag.
  write_records()
  local status, path = waits.suspend(task, timeout_ms, body)
  if status == 'ok' then return 'ok' end
  local failure = {
    type = 'InvalidWait',
    reason = status,
    message = 'its wait is invalid',
  }
  if status == 'dependency-cycle' then failure = waits.cycle_error(path) end
  end_task(task, STATE.FAILED, cjson.encode(failure), status)
  return status
end

-- Parses the long form of a `kind` argument, and sets `task.spent_tokens`. Returns the OUTCOME to
-- apply, the units that the run has spent, and the body.
local function read_long_kind(task, text, body)
  local kind, units, tokens, serial, remark =
    string.match(text, '^(.) (%S+) (%S+) (%d+) ?([01c]?)$')
  task.spent_tokens = tonumber(tokens)
  -- If a failover has lost some of the run's writes, the journal may lack steps that the outcome
  -- relies on. Discard the outcome and run the task again.
  if serial ~= '0' and last_write_of(task.id .. '|' .. task.fence) < tonumber(serial) then
    return OUTCOME.INTERRUPTED, tonumber(units), 'Redis had lost writes of its run'
  end
  if remark == 'c' then
    reroute.reserve(task)
  elseif remark == '1' then
    redis.pcall('HSET', KEYS[1] .. 'journal:' .. task.id, 'has_clean_up', '1')
    add_flag(task, FLAG.HAS_JOURNAL)
  end
  task.has_clean_up = remark
  return kind, tonumber(units), body
end

-- Returns the error to store for a failed task. `body` has the full error, and may have a shorter
-- version on a second line. The shorter version is used if Redis is nearly full.
local function error_that_fits(body)
  local newline = string.find(body, '\n', 1, true)
  if not newline then return body end
  if is_nearly_full() then return string.sub(body, newline + 1) end
  return string.sub(body, 1, newline - 1)
end

-- Returns the OUTCOME to apply, the units that the run has spent, and the body. These can differ
-- from what the worker sent, for example if writes were lost or signals are unread.
local function outcome_that_counts(task, kind, body)
  local units
  if #kind > 1 then
    kind, units, body = read_long_kind(task, kind, body)
  end
  if kind == OUTCOME.FAILED then body = error_that_fits(body) end
  if kind == OUTCOME.INTERRUPTED then
    task.is_interrupted = true
    kind = OUTCOME.RELEASE
  end
  if kind == OUTCOME.SUCCEEDED and has_flag(task, FLAG.GOT_OWN_SIGNALS) then
    kind, body = unread_signals.after_return(task, body)
  end
  return kind, units, body
end

local function start_next_round(ended_run, arguments)
  local line_end = string.find(arguments, '\n', 1, true)
  if line_end then
    local headers = string.match(arguments, '^%S*', line_end + 1)
    replace_spec(ended_run, with_option(spec_of(ended_run), OPTION.HEADERS, headers))
    arguments = string.sub(arguments, 1, line_end - 1)
  end
  -- Continue as new even if the task was cancelled, so that a later retry starts with the new
  -- arguments instead of repeating finished work.
  continue_as_new(ended_run, arguments)
  if end_if_cancelled(ended_run) then return end
  forget_put_backs(ended_run)
  put_back(ended_run, STATE.READY, 0, nil, 'continued')
end

local function replace_templates(claimed, filled)
  set_filled_limits(claimed, filled)
end

local function finish_declaration(early, declared_delay_ms, key_options)
  -- Write the buffered records to Redis first. take_declared_key reads the record of the task
  -- that holds the unique key, and that record may still be in the buffer.
  write_records()
  local wait_ms = take_declared_key(early, key_options, declared_delay_ms)
  local reason = 'it had yet to get its declared unique key or delay'
  if wait_ms then snooze_or_release(early, wait_ms, OUTCOME.SNOOZE, reason) end
end

-- Moves a task to its next state according to the OUTCOME `kind`. Returns the status for the
-- reply, normally "ok".
local function change_state(task, kind, delay_ms, body)
  if kind == OUTCOME.SUCCEEDED then
    end_task(task, STATE.SUCCEEDED, body, '')
  elseif kind == OUTCOME.FAILED then
    task.is_logged = is_worker_child(task.worker)
    end_task(task, STATE.FAILED, body, string.match(body, '"reason":"([^"]*)"'))
  elseif kind == OUTCOME.CANCELLED and has_flag(task, FLAG.TOTAL_TIMEOUT_PASSED) then
    end_task(task, STATE.FAILED, reason_json('deadline', 'its total timeout passed'), 'deadline')
  elseif kind == OUTCOME.CANCELLED then
    end_task(task, STATE.CANCELLED, body, '')
  elseif kind == OUTCOME.RETRY or kind == OUTCOME.RETRY_STEP then
    retry(task, kind, delay_ms, body)
  elseif kind == OUTCOME.SUSPEND then
    return wait_or_fail(task, delay_ms, body)
  elseif kind == OUTCOME.HOLD then
    hold_task(task, delay_ms, body)
  elseif kind == OUTCOME.CONTINUE then
    start_next_round(task, body)
  elseif kind == OUTCOME.SET_UNIQUE then
    finish_declaration(task, delay_ms, body)
  elseif kind == OUTCOME.PARK then
    steps.park_task(task, delay_ms)
    snooze_or_release(task, delay_ms, OUTCOME.SNOOZE, body)
  elseif kind == OUTCOME.RATE_LIMITED then
    local limiter = body
    limits.pause(limiter, now + delay_ms)
    shared.spread_pause(limiter, now + delay_ms)
    snooze_or_release(task, delay_ms, OUTCOME.SNOOZE, 'its handler raised RateLimited')
  else
    snooze_or_release(task, delay_ms, kind, body)
  end
  return 'ok'
end

-- Applies the outcome of a valid claim, and returns its status.
local function commit(task, kind, delay_ms, body)
  change_counter(task.queue, 'running', -1)
  -- Record that a worker has begun the task, which keeps outside agents from claiming it later.
  -- Skip this if the task cannot run again. After a success, only a rewind can run a task again,
  -- and a rewind needs a journal.
  local may_run_again = kind ~= OUTCOME.SUCCEEDED or has_flag(task, FLAG.HAS_JOURNAL)
  if may_run_again and is_worker_child(task.worker) then add_flag(task, FLAG.BEGUN_BY_WORKER) end
  local units
  kind, units, body = outcome_that_counts(task, kind, body)
  task_runs.note_run(task, ARG.release, units)
  local is_rate_limited = kind == OUTCOME.RATE_LIMITED
  if units or is_rate_limited or has_any_flag(task, FLAG.HOLDS_PERMITS .. FLAG.PAID_LIMITS) then
    limits.begin_batch()
    limits.end_claim(task, kind, units and task.spent_tokens)
  end
  if kind == OUTCOME.SET_LIMITS then
    replace_templates(task, body)
    kind = OUTCOME.RELEASE
    body = 'the keys of its limits had to be filled from its arguments'
  end
  -- Most outcomes show that the worker's code matches the journal, so the task is no longer held.
  -- OUTCOME.RELEASE proves nothing about the code, so the task stays held.
  if has_flag(task, FLAG.HELD) and kind ~= OUTCOME.HOLD and kind ~= OUTCOME.RELEASE then
    hold.leave(task)
  end
  if has_any_flag(task, FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED) then
    local next_kind = clean_up_run.after_run(task, kind, task.has_clean_up)
    if not next_kind then return 'ok' end
    if next_kind ~= kind then body = 'it has clean-up steps left' end
    kind = next_kind
  end
  return change_state(task, kind, delay_ms, body)
end

local function is_repeat(task, fence, kind)
  -- Storing a SET_UNIQUE outcome schedules the task and resets its fencing token to 0 (see
  -- catalog/lib/take_declared_key). The tokens can then no longer be compared, so check the
  -- state.
  if kind == OUTCOME.SET_UNIQUE and task.fence == '0' then return task.state == STATE.SCHEDULED end
  -- Every claim gets a new fencing token. If the task still has this token but is no longer
  -- running, the outcome was already stored.
  return task.fence == fence and task.state ~= STATE.RUNNING
end

-- Handles an outcome that cannot be applied, because the claim has ended or the record is
-- unreadable. Returns "duplicate" if an earlier call stored the outcome, and otherwise "stale".
local function refuse_outcome(member, task, was_leased, kind)
  local id = string.sub(member, 1, LENGTH.ID)
  local fence = string.sub(member, LENGTH.ID + 2)
  if task and is_repeat(task, fence, kind) then return 'duplicate' end
  local has_gone = not task and redis.call('HGET', gone_marker(id)) == gone_value(fence)
  if has_gone then return 'duplicate' end
  if was_leased then add_unreadable_dead_letter(id) end
  -- No work is lost if a task that has not started is released twice.
  if kind == OUTCOME.RELEASE then return 'stale' end
  local subject = task or { version = 0, fence = '0', queue = '-', name = '-' }
  add_event(id, 'stale-outcome', subject, fence)
  return 'stale'
end

-- Removes the leases of all reported runs and applies their outcomes. Returns a status for each.
local function commit_all()
  local FIELDS = 4
  local CHANGES_OTHERS = '^[' .. OUTCOME.SUSPEND .. OUTCOME.SET_UNIQUE .. ']'
  local members, keys, statuses = {}, {}, {}
  for at = ARG_INDEX.outcomes, #ARGV, FIELDS do
    local member = ARGV[at + 1]
    members[#members + 1] = member
    keys[#keys + 1] = KEYS[1] .. 't:' .. string.sub(member, 1, LENGTH.ID)
  end
  if #members == 0 then return statuses end
  local leased = redis.call('ZMSCORE', KEYS[1] .. 'lease', unpack(members))
  redis.call('ZREM', KEYS[1] .. 'lease', unpack(members))
  local texts = redis.call('MGET', unpack(keys))
  local committed = {}
  local may_be_stale = false
  for i, member in ipairs(members) do
    -- Read the record again if an earlier task in this batch may have changed it, by waiting for
    -- this task or taking over its unique key.
    local text = may_be_stale and redis.call('MGET', keys[i])[1] or texts[i]
    local task = text and parse_record(text)
    local at = ARG_INDEX.outcomes + FIELDS * (i - 1)
    if committed[member] then
      statuses[i] = 'duplicate'
    elseif leased[i] and task then
      local kind, _, delay_or_conditions, body = unpack(ARGV, at, at + FIELDS - 1)
      local delay_ms = tonumber(delay_or_conditions)
      if not delay_ms then task.condition_values = delay_or_conditions end
      task.id = string.sub(member, 1, LENGTH.ID)
      committed[member] = true
      statuses[i] = commit(task, kind, delay_ms or 0, body)
      -- Record the run's duration and cost, unless `commit` has already done so. For example,
      -- `commit` does not record a run that suspended or snoozed.
      if task.run then task_runs.add(task) end
      if string.find(kind, CHANGES_OTHERS) then may_be_stale = true end
    else
      statuses[i] = refuse_outcome(member, task, leased[i], ARGV[at])
    end
  end
  return statuses
end

local function store_outcomes()
  local statuses = plain_statuses or commit_all()
  write_records()
  if is_loaded(limits) then limits.end_batch() end
  propagate_completions()
  return statuses
end

-- Returns the granted tasks, whether more may be ready, the next timer, and a sample of the waits.
local function claim_next(outcome_count)
  local repeated = is_claiming and find_previous_grant(ARG.claimant, ARG.nonce)
  if repeated then return repeated, 0 end
  -- The tasks that could not be prefetched may be ready.
  if want == 0 then return {}, is_claiming and 1 or 0 end
  local due_ms = promote()
  -- Allow the claim fewer limit and tenant checks than usual. The script must stay short, and has
  -- already spent time on storing the outcomes.
  spend_checks(math.min(16, outcome_count))
  local tasks, more, next_due = choose_tasks(ARG.queues, ARG.served, want, ARG.claimant, due_ms)
  local granted, waited_ms = grant_claims(tasks, ARG.claimant, ARG.nonce, tonumber(ARG.lease_ms))
  return granted, more, next_due, waited_ms
end

-- Store the outcomes before claiming, so that the claim sees the tasks that they made ready.
local statuses = store_outcomes()
local granted, more, next_due, waited_ms = claim_next(#statuses)
if is_loaded(woken) then woken.announce() end
flush_changes()
local next_due_ms, permit_requests = next_call_hints(next_due, want == 0 or #granted > 0)
local routes = is_claiming and (tonumber(redis.call('GET', KEYS[1] .. 'routes-version')) or 0) or -1
return { statuses, granted, next_due_ms, more, routes, waited_ms or -1, permit_requests }
