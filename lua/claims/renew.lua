--[[
claims/renew: renews the lease of one claim, for a holder that is no worker, and says whether it must stop.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim
ARGV[2]  lease_ms  from now on
ARGV[3]  with_args 1: the record has its arguments | 0: it has {} instead
ARGV[4]  me        the agent that must hold it; "" for any

Returns  {verdict, record, worker, ran_ms, outcome}
         verdict   held | cancelled, deadline, timeout: held, but the run must stop |
                   ended: this claim has stored an outcome, nothing was changed
         outcome   when ended: the record's result or last error; else ""
         {"stale"} the claim is no longer held, or a worker holds it: nothing was changed
         {"foreign"} it is the claim of another agent: nothing was changed
]]
--- @include lib/clock
--- @include tasks/lib/record
--- @include tasks/lib/outcome
--- @include tasks/lib/claim_holder
local id = string.sub(ARG.member, 1, 22)
local task = load_record(id)
if not task or task.fence ~= string.sub(ARG.member, 24) then return { 'stale' } end
local _, is_worker = holder_of(ARG.member)
if is_worker then return { 'stale' } end
-- a task that was given back has no holder, and nothing left to renew
if ARG.me ~= '' and task.worker ~= ARG.me and task.worker ~= '-' then return { 'foreign' } end
local verdict, ran_ms = 'ended', math.max(0, now - tonumber(task.since))
if task.state == STATE.RUNNING then
  if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return { 'stale' } end
  -- first, as Redis allows it at maxmemory: work that was accepted goes on when Redis is full
  redis.call('PERSIST', KEYS[1] .. 'lease')
  redis.call(
    'ZADD',
    KEYS[1] .. 'lease',
    'XX',
    string.format('%.0f', now + tonumber(ARG.lease_ms)),
    ARG.member
  )
  local deadline, timeout_ms =
    redis.call('ZSCORE', KEYS[1] .. 'due', DUE.TOTAL_TIMEOUT .. id),
    option(task, OPTION.RUN_TIMEOUT)
  if has_flag(task, FLAG.CANCEL_REQUESTED) then
    verdict = 'cancelled'
  elseif has_flag(task, FLAG.TOTAL_TIMEOUT_PASSED) or deadline and tonumber(deadline) <= now then
    verdict = 'deadline'
  elseif timeout_ms and ran_ms >= tonumber(timeout_ms) then
    verdict = 'timeout'
  else
    verdict = 'held'
  end
end
local args = ARG.with_args == '1'
    and verdict ~= 'ended'
    and string.sub(task.text, task.args_start, args_end(task))
  or '{}'
if args == '@' then args = redis.call('MGET', KEYS[1] .. 'p:' .. id)[1] or '@' end
local outcome = verdict == 'ended' and load_outcome(task) or ''
return {
  verdict,
  string.sub(task.text, 1, task.args_start - 1) .. args,
  task.worker,
  ran_ms,
  outcome,
}
