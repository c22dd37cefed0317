--[[
tasks/requeue_tasks: makes ended or scheduled tasks ready again.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  from       the STATE letters of the states from which to requeue, such as "fc" for failed
                    and cancelled. Only scheduled and ended tasks can be requeued
ARGV[2]  on_full    "wait" requeues as many tasks as fit, and "force" ignores the queue's capacity
ARGV[3]  succeeded  the concatenated IDs of dependencies on other shards that have succeeded
ARGV[4]  changes    a JSON object that maps task IDs to option changes. For example, "m=3 y=" sets
                    the maximum attempts to 3 and removes the run timeout (see OPTION)
ARGV[5...] ids      up to 500 task IDs

Returns  {result, ...}  one of these for each ID:
         "ok"            the task was requeued
         "ok <flow>"     a flow node was requeued, but its flow does not restart immediately
         "missing"       there is no such task
         "foreign"       the record was not written by coordq
         a STATE letter  the task cannot be requeued in this state
         an ENQUEUED     tasks/lib/admission has rejected the task with this status

A requeued task starts over: its attempts and crashes are 0, and its timeouts start again. Its
version grows, and its old fences are rejected. Unless it has succeeded, it keeps its journal and
its checkpoint, see journal/lib/requeue.

Dependents that were already notified of the task's end are not notified again, unless they start a
new wait. Outside a flow, the remaining dependents wait until the task ends again.

A flow node cannot be requeued if it has no handler, or if it ended while waiting for its parents.
Retry the flow instead.

A held task without an entry in `changes` does not start over. It is only made ready, so that a
worker tries it again. The result is also "ok" if the held task is already ready or running.

Requeueing a node of a failed flow resumes the flow through a partial retry (flows/lib/retry_flow).
If the flow is still running, it is marked with the field `requeued` (the node's queue), and the
retry starts when the flow would otherwise fail. A requeued callback runs without resuming its flow.
]]
--- @once
--- @import flows/lib/propagate_completion as flows
--- @import note_requeue, restart_journal from journal/lib/requeue
--- @import begin_admission, write_admissions from tasks/lib/admission
--- @import flush_changes from tasks/lib/finalize_task
--- @import tasks/lib/hold as hold
--- @import has_flag from tasks/lib/record
--- @import continue_flow, flow_to_continue, load_for_requeue from tasks/lib/requeue_task
--- @import requeue_task from tasks/lib/requeue_task

local function prepare_journal(task)
  -- Leave a held task's journal alone. A normal requeue retries the failed steps that the handler
  -- did not handle. But a held task stopped because its code did not match the journal, not because
  -- a step failed.
  if has_flag(task, FLAG.HELD) then return end
  if task.state ~= STATE.SUCCEEDED then return note_requeue(task) end
  redis.call('UNLINK', KEYS[1] .. 'spawned:' .. task.id)
  if has_flag(task, FLAG.HAS_JOURNAL) then restart_journal(task) end
end

local changes = cjson.decode(ARG.changes)
local continued = {} -- Maps each affected flow's ID to whether that flow restarts immediately.

local function is_only_tried_again(task)
  local is_wanted = string.find(ARG.from, STATE.SCHEDULED, 1, true)
  return is_wanted and has_flag(task, FLAG.HELD) and not changes[task.id]
end

-- Requeues a task if that is allowed. Returns the task's status for the reply, such as "ok".
local function try_requeue(id)
  local task, refusal = load_for_requeue(id, ARG.from, ARG.succeeded)
  if task and is_only_tried_again(task) then
    hold.end_delay(task)
    return 'ok'
  end
  if refusal then return refusal end
  prepare_journal(task)
  requeue_task(task, changes[id] or '')
  local flow = flow_to_continue(task)
  if not flow then return 'ok' end
  if not continued[flow] then continued[flow] = continue_flow(flow, task) end
  if continued[flow] then return 'ok' end
  return 'ok ' .. flow
end

begin_admission(ARG.on_full)
local results = {}
for at = ARG_INDEX.ids, #ARGV do
  results[#results + 1] = try_requeue(ARGV[at])
end
write_admissions()
for flow in pairs(continued) do
  flows.continue_retry(flow)
end
flush_changes()
return results
