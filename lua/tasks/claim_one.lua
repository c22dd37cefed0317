--[[
tasks/claim_one: claims one task by its id, if it has not changed since the caller saw it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  claimant  the name of the claiming worker or agent, as in tasks/claim
ARGV[2]  nonce     a unique ID for this call, which must stay the same in a retry
ARGV[3]  lease_ms  the lease duration
ARGV[4]  id        the task ID
ARGV[5]  version   the record version that the task must still have, or -1 to skip this check

Returns  {"ok", id, record}    the task was claimed
         {"conflict", state, version, worker}  the task has changed
         {"limited", limiter}  the limiter has no room, or its state is on another shard
         {"begun"}             a worker has run the task, so outside agents may not claim it
         {"assigned", agent}   only that agent may claim the task
         {"missing"}           there is no such task
         {"foreign"}           the record was not written by coordq
         an error STOPPED <who and why>: the fleet is read-only, nothing was changed
]]
--- @import write_events from lib/event
--- @import read_only_error from lib/read_only
--- @import limits/lib/limit_admission as admission
--- @import limits/lib/limit_state as limits
--- @import find_previous_grant, grant_claims from tasks/lib/grant_claims
--- @import write_counters from tasks/lib/queue
--- @import has_flag, is_worker_child, load_record, option from tasks/lib/record

-- Returns the rejection reply if the caller may not claim this task, or nil if it may.
local function find_refusal(task)
  local version = tonumber(ARG.version)
  if task.state ~= STATE.READY or version >= 0 and version ~= task.version then
    return { 'conflict', task.state, task.version, task.worker }
  end
  if has_flag(task, FLAG.BEGUN_BY_WORKER) and not is_worker_child(ARG.claimant) then
    return { 'begun' }
  end
  local assignee = string.match(option(task, OPTION.REQUIREMENT) or '', '%+only%-for:(.+)$')
  if assignee and assignee ~= ARG.claimant then return { 'assigned', assignee } end
end

local previous = find_previous_grant(ARG.claimant, ARG.nonce)
if previous and previous[1] then return { 'ok', previous[1], previous[2] } end
local blocked = read_only_error()
if blocked then return blocked end
local task = load_record(ARG.id)
if not task then
  return { redis.call('EXISTS', KEYS[1] .. 't:' .. ARG.id) == 1 and 'foreign' or 'missing' }
end
local refusal = find_refusal(task)
if refusal then return refusal end
redis.call('ZCARD', KEYS[1] .. 'lease') -- Fail before any write if this key is not a ZSET.
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
if option(task, OPTION.LIMITS) or limits.any_set() then
  local limiter = admission.find_obstacle(task)
  if limiter then return { 'limited', limiter } end
  limits.remove_waiting(task)
  admission.charge(task)
end
local reply = grant_claims({ task }, ARG.claimant, ARG.nonce, tonumber(ARG.lease_ms))
write_counters()
write_events()
return { 'ok', reply[1], reply[2] }
