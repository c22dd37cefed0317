--[[
claims/renew: renews an outside agent's lease, and reports whether its run must stop.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the claim, as "<task ID>|<fencing token>"
ARGV[2]  lease_ms  the new lease duration, counted from now
ARGV[3]  with_args 1 to include the task's arguments in the returned record, or 0 to replace them
                   with {}
ARGV[4]  me        the agent that must hold the claim, or "" for any agent

Returns  {status, record, worker, ran_ms, outcome}
         status    "held" if the run may continue, or "cancelled", "deadline" or "timeout" if it
                   must stop. In all these cases the lease is renewed. "ended" means that this claim
                   has already stored an outcome.
         record    the task's record, without its outcome
         worker    the name of the claim's holder
         ran_ms    the time since the task last changed its state
         outcome   the task's result or last error if the status is "ended", otherwise ""
         Returns {"stale"} instead if the claim was lost or belongs to a worker, and {"foreign"} if
         it belongs to another agent. Nothing is changed in either case.
]]
--- @import now from lib/clock
--- @import holder_of from tasks/lib/claim_holder
--- @import load_outcome from tasks/lib/outcome
--- @import args_end, has_flag, load_record, option from tasks/lib/record

-- Returns why a run has to stop, or "held".
local function status_of_run(task, ran_ms)
  local deadline = redis.call('ZSCORE', KEYS[1] .. 'due', DUE.TOTAL_TIMEOUT .. task.id)
  if has_flag(task, FLAG.CANCEL_REQUESTED) then return 'cancelled' end
  if has_flag(task, FLAG.TOTAL_TIMEOUT_PASSED) then return 'deadline' end
  if deadline and tonumber(deadline) <= now then return 'deadline' end
  local timeout_ms = option(task, OPTION.RUN_TIMEOUT)
  if timeout_ms and ran_ms >= tonumber(timeout_ms) then return 'timeout' end
  return 'held'
end

local function load_args(task)
  local args = string.sub(task.text, task.args_start, args_end(task))
  -- '@' means that the arguments are stored in a separate key.
  if args ~= '@' then return args end
  -- Unlike GET, MGET does not fail on a key of the wrong type.
  return redis.call('MGET', KEYS[1] .. 'p:' .. task.id)[1] or '@'
end

local id = string.sub(ARG.member, 1, LENGTH.ID)
local task = load_record(id)
if not task or task.fence ~= string.sub(ARG.member, LENGTH.ID + 2) then return { 'stale' } end
local _, is_worker = holder_of(ARG.member)
if is_worker then return { 'stale' } end
-- A task whose claim was released has "-" as its worker. Do not mistake that for another agent.
if ARG.me ~= '' and task.worker ~= ARG.me and task.worker ~= '-' then return { 'foreign' } end
local ran_ms = math.max(0, now - tonumber(task.since))
local first_lines = string.sub(task.text, 1, task.args_start - 1)
if task.state ~= STATE.RUNNING then
  return { 'ended', first_lines .. '{}', task.worker, ran_ms, load_outcome(task) or '' }
end

if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return { 'stale' } end
-- This write comes first because Redis allows it even at maxmemory. Once a script has written,
-- Redis accepts all of its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local expiry = string.format('%.0f', now + tonumber(ARG.lease_ms))
redis.call('ZADD', KEYS[1] .. 'lease', 'XX', expiry, ARG.member)
local args = ARG.with_args == '1' and load_args(task) or '{}'
return { status_of_run(task, ran_ms), first_lines .. args, task.worker, ran_ms, '' }
