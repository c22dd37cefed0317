--[[
shards/grant_permits: checks on shard 0 whether limits allow tasks of another shard to start.

The tasks that may start are counted against their limits.

KEYS[1]  root        prefix of every key of the shard

ARGV[1...] requests  the permit requests that tasks/claim or tasks/finish returned on the other
                     shard (see limits/lib/shared_limits)

Returns  a list with one decision per request, to be passed to shards/claim_permitted. A decision is
         "<id> <ticket> <answer>". The ticket identifies the request. The answer is one of:
         "ok <flags>"          the task may start with these FLAGs; a retry gets the same answer
         "wait <limiter>"      the limiter has no room, and will tell the task when to ask again
         "skipped <limiter>"   the limit's skip policy cancels the task
         "gave-way <limiter>"  the limit's cancel-oldest or cancel-newest policy cancels the task
         "stale -"             a later request for this task already has a permit
]]
--- @import limits/lib/limit_admission as admission
--- @import limits/lib/shared_limits as shared
--- @import flush_changes from tasks/lib/finalize_task
--- @import promote from tasks/lib/promote

local function decide(task)
  local permit = shared.load_permit(task.id)
  if permit and permit.ticket == task.ticket then return 'ok ' .. permit.flags end
  if permit and tonumber(permit.ticket) > tonumber(task.ticket) then return 'stale -' end
  -- Release any permit from an older request. The run that held it has finished, but the message
  -- that releases the permit has not reached shard 0 yet.
  if permit then shared.release_permit(permit) end
  return admission.admit_remote(task)
end

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
promote() -- Fire due timers first, so that waiting tasks go before new requests.
local decisions = {}
for at = ARG_INDEX.requests, #ARGV do
  local task = shared.parse_request(ARGV[at])
  decisions[at] = task.id .. ' ' .. task.ticket .. ' ' .. decide(task)
  shared.announce_wake_time(task)
end
flush_changes()
return decisions
