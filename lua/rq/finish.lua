--[[
rq/finish: ends the coordq task of an RQ job, after RQ has stored the job's outcome.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the claim, as "<task ID>|<fencing token>"
ARGV[2]  default   the outcome to use if none was stored. Pass "" to leave the task running instead
ARGV[3]  release   the version of the worker's code, or "-" if it is unknown
ARGV[4]  name      the name under which the history lists the job

Returns  the task's final state: "s" (succeeded), "f" (failed) or "c" (cancelled), or one of:
         "open"   there is no outcome yet, so nothing was changed
         "stale"  the caller no longer holds the claim

An outcome is a state's letter, followed by JSON as in tasks/finish. RQ's transaction for a job's
result or failure also sets STRING rq-outcome:<id>. After a crash, the next worker to claim the task
finds that key and does not run the job again.

coordq/integrations/rq/worker/outcomes.py builds the outcome that this script reads.
]]
--- @import history/lib/runs as task_runs
--- @import end_task, flush_changes from tasks/lib/finalize_task
--- @import change_counter from tasks/lib/queue
--- @import has_ended, load_record from tasks/lib/record

local id = string.sub(ARG.member, 1, LENGTH.ID)
local fence = string.sub(ARG.member, LENGTH.ID + 2)
local task = load_record(id)
local key = KEYS[1] .. 'rq-outcome:' .. id
if not task or task.fence ~= fence then return 'stale' end
if has_ended(task) then return task.state end
-- Unlike GET, MGET treats a key of the wrong type as missing instead of failing.
local state, body =
  string.match(redis.call('MGET', key)[1] or ARG.default, '^([' .. STATES.ENDED .. '])([^\n]+)$')
if not state then return 'open' end
-- ZREM is the first write: at maxmemory Redis allows it, and then also the script's later writes.
if redis.call('ZREM', KEYS[1] .. 'lease', ARG.member) == 0 then return 'stale' end
redis.call('UNLINK', key)
change_counter(task.queue, 'running', -1)
local reason = state ~= STATE.SUCCEEDED and string.match(body, '"reason":"([^"]*)"') or ''
task_runs.note_run(task, ARG.release, nil, ARG.name)
-- If RQ will retry the job, record the run as "retried". The task itself ends as cancelled, because
-- each RQ retry gets a new task.
if reason == 'rq-retried' then task.run.outcome = 'retried' end
task.is_logged = true -- RQ has already logged the outcome.
end_task(task, state, body, reason)
flush_changes()
return state
