--[[
tasks/lib/release_claim: takes a task from its worker, and returns it to the head of its queue.

No attempt is spent, because the handler did not fail. If the worker crashed, that is counted, and
after CRASHES.MAX crashes (or OPTION.MAX_CRASHES) the task becomes a dead letter ("poison"). This
keeps one task from crashing every worker in turn.

There is no way to tell which task has caused a crash. A task that was in two crashes is a
*suspect*, and a worker starts its suspects in turns; see tasks/start_suspect. A further crash is
added to `crashes` only if the suspect ran alone. If it ran beside other suspects, the record gets
another FLAG.SHARED_CRASH instead, which lengthens its next head start. Such a crash does not count
towards the limit.

A task that is not a suspect may have caused the crash too. Unless the only suspect is known to have
been the only task, it therefore gets the benefit of the doubt twice, as FLAG.DOUBTFUL_CRASH. By
then, a task that has shared these crashes has become a suspect itself.

After a crash or an expired lease, a task keeps its permits for a minute and is not charged against
its rate limits again, so that no limit delays its recovery.

The record's fencing token is reset to 0. If the old worker still reports a result, tasks/finish
therefore answers "stale" instead of "duplicate".
]]
--- @import add_event from lib/event
--- @import notify_owner from lib/features
--- @import spend_work from lib/work
--- @import history/lib/runs as task_runs
--- @import limits/lib/limit_state as limits
--- @import end_if_cancelled, end_task, reason_json from tasks/lib/finalize_task
--- @import make_ready from tasks/lib/make_ready
--- @import count_put_back from tasks/lib/put_backs
--- @import change_counter from tasks/lib/queue
--- @import add_flag, enter_state, has_any_flag, has_flag, is_worker_child from tasks/lib/record
--- @import option, remove_flag, save_record from tasks/lib/record

local REASON_BY_EVENT = {
  released = 'its worker process has ended',
  crashed = 'its worker process has died',
  ['lease-expired'] = 'its lease has expired',
}

-- Updates a task's counts of crashes at the end of its claim. Returns whether the task had started,
-- and how many of its earlier crashes are kept in flags instead of `crashes`.
local function count_crash_of_task(task, crashed, was_only_task)
  local DOUBTFUL_CRASHES_MAX = 2
  local function repeat_flag(letter)
    task.flags = (task.flags == FLAG.NONE and '' or task.flags) .. letter
  end
  local is_excused = remove_flag(task, FLAG.NOT_ALONE)
  local had_turn = remove_flag(task, FLAG.STARTED_SUSPECT)
  local has_started = had_turn or not is_excused
  local _, shared_crashes = string.gsub(task.flags, FLAG.SHARED_CRASH, '')
  local _, doubtful_crashes = string.gsub(task.flags, FLAG.DOUBTFUL_CRASH, '')
  local is_doubtful = had_turn and not was_only_task and doubtful_crashes < DOUBTFUL_CRASHES_MAX
  if crashed and not is_excused then
    if is_doubtful then
      repeat_flag(FLAG.DOUBTFUL_CRASH)
    else
      task.crashes = task.crashes + 1
    end
  elseif crashed and has_started then
    repeat_flag(FLAG.SHARED_CRASH)
    remove_flag(task, FLAG.DOUBTFUL_CRASH)
  elseif not has_started and shared_crashes < CRASHES.SHARED_MAX then
    -- The task was still waiting for its turn, so it has not caused this end of its process. A
    -- task that has reached the maximum keeps it, and will run alone.
    remove_flag(task, FLAG.SHARED_CRASH)
  end
  return has_started, shared_crashes + doubtful_crashes
end

-- Takes a running task away from its worker, and makes it ready again or ends it. The caller must
-- already have removed the lease. `what` is the event type, a key of REASON_BY_EVENT.
-- `was_only_task` is true if nothing else ran in the process that crashed.
local function release_claim(task, what, crashed, was_only_task)
  -- Charge the call's work budget. Tasks with limits or large records take longer to release.
  local transitions = has_any_flag(task, FLAG.HOLDS_PERMITS .. FLAG.PAID_LIMITS) and 3 or 1.5
  spend_work(WORK.PER_TRANSITION * (transitions + #task.text / 16384))
  change_counter(task.queue, 'running', -1)
  task_runs.note_run(task, task_runs.release_of(task.worker))
  task.attempt = math.max(0, task.attempt - 1)
  local has_started, crashes_in_flags = count_crash_of_task(task, crashed, was_only_task)
  local fence = task.fence
  local worker = task.worker
  if is_worker_child(worker) then add_flag(task, FLAG.BEGUN_BY_WORKER) end
  if has_flag(task, FLAG.PAID_LIMITS) then limits.keep_paid(task) end
  if what == 'released' and has_any_flag(task, FLAG.HOLDS_PERMITS .. FLAG.PAID_LIMITS) then
    limits.release(task, true)
  end
  task.fence = '0'
  if end_if_cancelled(task) then return end
  if task.crashes >= math.max(1, tonumber(option(task, OPTION.MAX_CRASHES) or CRASHES.MAX)) then
    task.crashes = task.crashes + crashes_in_flags
    local message = 'its worker died ' .. task.crashes .. ' times running it'
    end_task(task, STATE.FAILED, reason_json('poison', message), 'poison')
  else
    if crashed and has_started then
      task_runs.add(task, reason_json('crashed', REASON_BY_EVENT[what]))
    elseif has_started then
      task_runs.add_interrupted(task, REASON_BY_EVENT[what])
    end
    count_put_back(task, REASON_BY_EVENT[what])
    enter_state(task, STATE.READY)
    task.worker = '-'
    save_record(task)
    make_ready(task, true)
    if has_flag(task, FLAG.HOLDS_PERMITS) then limits.keep_for_a_minute(task) end
    add_event(task.id, what, task, fence .. ' ' .. worker)
    notify_owner('on_lost_claim', task, what, worker)
  end
end

return { release_claim = release_claim }
