--[[
tasks/check_requeue: tells whether tasks/requeue_tasks would accept tasks. It changes nothing.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  from       the states from which tasks may be requeued, as in tasks/requeue_tasks
ARGV[2]  succeeded  the concatenated IDs of dependencies on other shards that have succeeded
ARGV[3...] ids      up to 500 task IDs

Returns  a list with one result per task, as in tasks/requeue_tasks, except that "ok" is never
         followed by a flow ID
]]
--- @import begin_admission from tasks/lib/admission
--- @import load_for_requeue from tasks/lib/requeue_task

begin_admission('wait')
local results = {}
for at = ARG_INDEX.ids, #ARGV do
  local _, refusal = load_for_requeue(ARGV[at], ARG.from, ARG.succeeded)
  results[#results + 1] = refusal or 'ok'
end
return results
