--[[
tasks/lib/promote: fires due timers, such as those that end a task's delay or time it out.

ZSET due is scored in milliseconds. A member is the id of a scheduled task, or a prefix from DUE
(coordq/engine/codes.py) followed by an id or a limiter. A script that has too much work for one
call also adds a member, so that a later call continues the work.

Whenever a worker asks for tasks, that call also fires as many due timers as its work budget
(lib/work) allows. If no worker is asking, the supervisor fires them.
]]
--- @import now from lib/clock
--- @import check_session_timeout from lib/features
--- @import add_event from lib/event
--- @import set_work_left, spend_work, work_left from lib/work
--- @import flows/lib/propagate_completion as flows
--- @import continue_job_cancel from jobs/lib/cancel_job
--- @import limits/lib/limit_state as limits
--- @import limits/lib/ordered_waiting as order
--- @import limits/lib/shared_limits as shared
--- @import limits/lib/step_limits as steps
--- @import is_on_other_shard from shards/lib/outbox
--- @import check_remote, probe_sender from shards/lib/remote_waits
--- @import cancel_task, request_cancel from tasks/lib/cancel
--- @import tasks/lib/clean_up_run as clean_up_run
--- @import continue_long_search from tasks/lib/cycle
--- @import add_unreadable_dead_letter, drop_task, end_task from tasks/lib/finalize_task
--- @import propagate_completions, reason_json, remove_from_backlog from tasks/lib/finalize_task
--- @import make_ready, task_bytes from tasks/lib/make_ready
--- @import change_counter from tasks/lib/queue
--- @import add_flag, enter_state, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import save_record from tasks/lib/record
--- @import tasks/lib/retention as retention
--- @import tasks/lib/suspend as waits

-- Fires the timers in ZSET due whose time has come, and returns how many it handled. The helper
-- functions are nested, so that they are not even defined when no timer is due.
local function run_due()
  -- Always allow a few timers to fire, even if tasks/finish has already used up the work budget
  -- (lib/work).
  local WORK_MIN = 10 * WORK.PER_TRANSITION
  set_work_left(math.max(work_left(), WORK_MIN))

  local function promote_one(task, goes_first)
    -- A flow's timer node has no handler, and succeeds when its delay ends.
    if task.options ~= '' and option(task, OPTION.WAITS_FOR) then
      remove_from_backlog(task)
      return end_task(task, STATE.SUCCEEDED, 'null', '')
    end
    enter_state(task, STATE.READY)
    save_record(task)
    change_counter(task.queue, 'scheduled', -1)
    change_counter(task.queue, 'bytes', -task_bytes(task))
    local hold_back = has_flag(task, FLAG.HAS_PLACE) and order.hold_back
    make_ready(task, goes_first or has_flag(task, FLAG.CACHED), hold_back)
    add_event(task.id, 'ready', task)
  end

  -- Resumes a task whose step was delayed by a limit. The limit now has capacity reserved for the
  -- step, so the task goes to the head of its ready list to use that capacity promptly.
  local function resume_parked(task)
    if not steps.take_turn(task) then return end
    redis.call('ZREM', KEYS[1] .. 'due', task.id)
    promote_one(task, true)
  end

  local function end_snooze(task)
    local OUTCOME_MS = 50
    -- The task is about to snooze, but its worker has not reported that yet. A running
    -- task cannot be woken, so try again shortly.
    if task.state == STATE.RUNNING then
      redis.call('ZADD', KEYS[1] .. 'due', now + OUTCOME_MS, DUE.END_SNOOZE .. task.id)
    elseif task.state == STATE.SCHEDULED then
      redis.call('ZREM', KEYS[1] .. 'due', task.id)
      promote_one(task, true)
    end
  end

  local function expire_in_queue(task)
    if (task.state ~= STATE.READY and task.state ~= STATE.SCHEDULED) or task.attempt > 0 then
      return
    end
    remove_from_backlog(task)
    drop_task(task, STATE.FAILED, 'expired', 'no worker started it within its queue timeout')
  end

  -- Handles a wait that has timed out. A task with a handler is resumed, and the handler sees the
  -- timeout. An approval or signal node of a flow has no handler, so it fails.
  local function time_out_wait(task)
    if task.state == STATE.SUSPENDED and option(task, OPTION.WAITS_FOR) then
      remove_from_backlog(task)
      return end_task(task, STATE.FAILED, reason_json('timeout', 'its wait timed out'), 'timeout')
    end
    waits.time_out(task)
  end

  local function fail_for_cycle(task, path)
    if not path then return end
    remove_from_backlog(task)
    end_task(task, STATE.FAILED, cjson.encode(waits.cycle_error(path)), 'dependency-cycle')
  end

  local function pass_total_timeout(task)
    if has_flag(task, FLAG.CLEANS_UP) then
      -- The deadline for the clean-up run has passed, so end the task. A running task is left to
      -- its worker, which enforces the deadline itself. It cannot get another clean-up run, because
      -- clean_up_run.grant allows one only while this timer is pending.
      if task.state == STATE.RUNNING or has_ended(task) then return end
      remove_from_backlog(task)
      clean_up_run.finish(task, false)
    elseif string.find(STATE.READY .. STATE.SCHEDULED .. STATES.BLOCKED, task.state, 1, true) then
      if clean_up_run.begin(task, FLAG.TOTAL_TIMEOUT_PASSED, 'deadline') then return end
      remove_from_backlog(task)
      end_task(task, STATE.FAILED, reason_json('deadline', 'its total timeout passed'), 'deadline')
    elseif task.state == STATE.RUNNING then
      add_flag(task, FLAG.TOTAL_TIMEOUT_PASSED)
      save_record(task)
      request_cancel(task, 'deadline')
    end
  end

  -- Cancels the remaining parents of task `id`, which started without waiting for all of them
  -- (EARLY_START.CANCEL_REST). If there are too many for one call, a timer continues the work.
  local function cancel_unneeded(id)
    local key = KEYS[1] .. 'pending-parents:' .. id
    -- `rivals` holds the concatenated IDs of the parents. `called` is the number of parents that
    -- earlier calls have handled.
    local rivals, called = unpack(redis.call('HMGET', key, 'rivals', 'called'))
    local unneeded = rivals or ''
    local first = tonumber(called) or 0
    local last =
      math.min(first + math.ceil(work_left() / WORK.PER_TRANSITION), #unneeded / LENGTH.ID)
    for at = first, last - 1 do
      local task = load_record(string.sub(unneeded, LENGTH.ID * at + 1, LENGTH.ID * at + LENGTH.ID))
      spend_work(WORK.PER_TRANSITION)
      if task and not has_ended(task) then
        cancel_task(task, 'task ' .. id .. ' did not wait for it')
      end
    end
    if last * LENGTH.ID >= #unneeded then return end
    redis.call('HSET', key, 'called', last)
    redis.call('ZADD', KEYS[1] .. 'due', now, DUE.CANCEL_PARENTS .. id)
  end

  -- Continues a search for dependency cycles, which an earlier call had no time to finish. `name`
  -- identifies the search, and consists of two task IDs; see tasks/lib/cycle. `id` is the second
  -- ID, and `task` is its record or nil.
  local function continue_cycle_search(name, id, task)
    local is_blocked = task and string.find(STATES.BLOCKED, task.state, 1, true)
    local may_be_waiting = is_blocked or is_on_other_shard(id)
    fail_for_cycle(task, continue_long_search(name, may_be_waiting, probe_sender))
  end

  -- Fires a timer that acts on an existing task. `kind` is the timer's DUE prefix, or "" for the
  -- end of a delay.
  local function handle_for_task(kind, task)
    if kind == DUE.QUEUE_TIMEOUT then
      expire_in_queue(task)
    elseif kind == DUE.TOTAL_TIMEOUT then
      pass_total_timeout(task)
    elseif kind == DUE.WAIT_TIMEOUT then
      time_out_wait(task)
    elseif kind == DUE.WAIT_EDGES then
      fail_for_cycle(task, waits.next_page(task))
    elseif kind == DUE.KEPT_PERMITS then
      limits.stop_keeping(task)
    elseif kind == DUE.END_SNOOZE then
      end_snooze(task)
    elseif kind == DUE.STEP_TURN then
      resume_parked(task)
    elseif task.state == STATE.SCHEDULED then
      promote_one(task)
    end
  end

  local function handle_without_task(kind, id)
    if kind == DUE.SESSION then check_session_timeout(id) end
    if kind == '' or kind == DUE.WAIT_TIMEOUT then add_unreadable_dead_letter(id) end
  end

  local function handle(member)
    -- The timer's kind is its first letter. A plain task ID begins with a digit, so its kind is "".
    local kind = string.match(member, '^%l?')
    local id = string.sub(member, -LENGTH.ID)
    if kind == DUE.RETENTION then return retention.review(id) end
    local task = load_record(id)
    if kind == DUE.LIMIT_ROOM then
      limits.handle_due(string.sub(member, 2))
    elseif kind == DUE.PERMIT_CHECK then
      shared.check_permit(id)
    elseif kind == DUE.STEP_CHECK then
      steps.check(string.sub(member, 2))
    elseif kind == DUE.REMOTE_WAIT then
      check_remote(id, task)
    elseif kind == DUE.CYCLE_SEARCH then
      continue_cycle_search(string.sub(member, 2), id, task)
    elseif kind == DUE.CANCEL_PARENTS then
      cancel_unneeded(id)
    elseif kind == DUE.FLOW_RETRY then
      flows.continue_retry(id)
    elseif kind == DUE.FLOW_CANCEL then
      flows.continue_cancel(id)
    elseif kind == DUE.JOB_CANCEL then
      continue_job_cancel(id)
    elseif kind == DUE.NEXT_EDGES then
      flows.propagate({ flows.resume(id, task) })
    elseif task then
      handle_for_task(kind, task)
    else
      handle_without_task(kind, id)
    end
  end

  local members_max = math.ceil(work_left() / WORK.PER_TRANSITION)
  local members =
    redis.call('ZRANGEBYSCORE', KEYS[1] .. 'due', '-inf', now, 'LIMIT', 0, members_max)
  for handled, member in ipairs(members) do
    -- Fire the timer only if it still exists. An earlier timer in this loop may have removed it.
    if redis.call('ZREM', KEYS[1] .. 'due', member) == 1 then handle(member) end
    propagate_completions()
    spend_work(WORK.PER_TRANSITION)
    if work_left() <= 0 then return handled end
  end
  return #members
end

-- Fires due timers. Returns the time of the next timer (nil if there is none), and the number of
-- timers fired.
local function promote()
  local next_due = redis.call('ZRANGE', KEYS[1] .. 'due', '0', '0', 'WITHSCORES')
  if not next_due[2] or tonumber(next_due[2]) > now then return tonumber(next_due[2]), 0 end
  local taken = run_due()
  next_due = redis.call('ZRANGE', KEYS[1] .. 'due', '0', '0', 'WITHSCORES')
  return tonumber(next_due[2]), taken
end

return { promote = promote }
