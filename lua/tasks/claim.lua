--[[
tasks/claim: leases the next ready tasks to a worker process or an outside agent.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  claimant  the caller's name, <worker>/<child process>:<fetcher>. The part before ':' is
                   stored as the task's worker
ARGV[2]  nonce     a unique ID for this call, which must stay the same in a retry
ARGV[3]  want      the maximum number of tasks, 1 to 1000; fewer are granted if they are large or
                   have limits; see tasks/lib/grant_claims
ARGV[4]  lease_ms  the lease duration; see tasks/lib/worker_lease
ARGV[5]  queues    space-separated queue names, in order of preference. One call should cover at
                   most 100 queues, 250 routes and 2,000 combinations of the two
ARGV[6]  served    the routes that the caller can run, with a space before and after each. A route
                   is a task name, plus any "@<requirement>". The list may begin with "#<code
                   version>" (see tasks/lib/reroute). It may end with "=<peers>,<load>", which lets
                   the script leave tasks to idle workers (see tasks/lib/idle_peers)

Returns  {{id, record, ...}, next_due_ms, more, routes, waited_ms[, {request, ...}]}
         record       a claimed task's record (see tasks/lib/record). If the task has a total
                      timeout, an extra last line gives the remaining milliseconds
         next_due_ms  the time until the next timer is due; -1 when nothing is scheduled
         more         1 if more tasks may be available now. -1 if tasks may have been withheld, so
                      the caller should claim again after next_due_ms. Otherwise 0
         routes       the version of ZSET routes. If it changes, the caller should read the changes;
                      see tasks/lib/routes
         waited_ms    how long the middle task of the batch had waited in its queue. It is -1 if no
                      task was claimed, or if this call is a retry
         request      a permit request for a task whose limits are kept on shard 0; see
                      limits/lib/shared_limits. Each request counts towards `want`

coordq/work/tasks/calls/claim.py parses the reply by position.
]]
--- @inline lib/clock lib/event tasks/lib/queue tasks/lib/ready_lists tasks/lib/idle_peers
--- @inline tasks/lib/worker_lease tasks/lib/lease tasks/lib/plain_spec tasks/lib/plain_claim
--- @import write_events from lib/event
--- @import flush_changes from tasks/lib/finalize_task
--- @import choose_tasks, find_previous_grant, grant_claims from tasks/lib/grant_claims
--- @import next_call_hints from tasks/lib/grant_claims
--- @import claim_plain from tasks/lib/plain_claim
--- @import promote from tasks/lib/promote
--- @import write_counters from tasks/lib/queue
--- @import wake_others from tasks/lib/served_lists

local claim_request = {
  claimant = ARG.claimant,
  nonce = ARG.nonce,
  want = ARG.want,
  lease_ms = ARG.lease_ms,
  queues = ARG.queues,
  served = ARG.served,
}
local plain_reply = claim_plain(claim_request)
if plain_reply then
  local may_have_more = plain_reply[3] == 1
  if may_have_more then wake_others(ARG.queues, ARG.served) end
  write_counters()
  write_events()
  return plain_reply
end

-- The general path. It handles every claim that the fast path above cannot.

-- After a lost reply the caller gets the same tasks again. They would otherwise stay claimed,
-- without a handler, until their leases expire.
local granted = find_previous_grant(ARG.claimant, ARG.nonce)
local more = 0
local next_due, waited_ms
-- If the key has the wrong type, fail now, before any task has left its ready list.
redis.call('ZCARD', KEYS[1] .. 'lease')
if not granted then
  -- Claims make due tasks ready, so that delays and retries work without a supervisor.
  next_due = promote()
  local tasks
  tasks, more, next_due =
    choose_tasks(ARG.queues, ARG.served, tonumber(ARG.want), ARG.claimant, next_due)
  granted, waited_ms = grant_claims(tasks, ARG.claimant, ARG.nonce, tonumber(ARG.lease_ms))
  if more == 1 then wake_others(ARG.queues, ARG.served) end
  flush_changes()
end
local next_due_ms, permit_requests = next_call_hints(next_due, #granted > 0)
local routes = tonumber(redis.call('GET', KEYS[1] .. 'routes-version')) or 0
return { granted, next_due_ms, more, routes, waited_ms or -1, permit_requests }
