--[[
rq/finish: ends the task of an RQ job with the outcome that was committed with RQ's own records.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim
ARGV[2]  default   the outcome if none was committed; "": then the claim stays
ARGV[3]  release   of the worker; "-" if it is not known
ARGV[4]  name      under which the history has the job

Returns  the state in which the task has ended (s, f or c) | "open": it has no outcome | "stale":
         the claim is lost

An outcome is a state's letter, followed by JSON as in tasks/finish. RQ's transaction for a job's
result or failure also sets STRING rq-outcome:<id>. Whoever claims the task next, after a crash,
finds it and does not run the job again.
]]
--- @include tasks/lib/finalize_task
local id = string.sub(ARG.member, 1, LENGTH.ID)
local fence = string.sub(ARG.member, LENGTH.ID + 2)
local task = load_record(id)
local key = KEYS[1] .. 'rq-outcome:' .. id
if not task or task.fence ~= fence then return 'stale' end
if has_ended(task) then return task.state end
local state, body =
  string.match(redis.call('MGET', key)[1] or ARG.default, '^([' .. STATES.ENDED .. '])([^\n]+)$')
if not state then return 'open' end
-- ZREM is the first write: at maxmemory Redis allows it, and then also the script's later writes.
if redis.call('ZREM', KEYS[1] .. 'lease', ARG.member) == 0 then return 'stale' end
redis.call('UNLINK', key)
change_counter(task.queue, 'running', -1)
local reason = state ~= STATE.SUCCEEDED and string.match(body, '"reason":"([^"]*)"') or ''
get_task_runs().note_run(task, ARG.release, nil, ARG.name)
-- Each of RQ's retries is a task of its own, so the one before it ends as cancelled.
if reason == 'rq-retried' then task.run.outcome = 'retried' end
task.is_logged = true -- by RQ
end_task(task, state, body, reason)
flush_changes()
return state
