--[[
run_cache/renew: keeps tasks reserved for the process that has their waiting handlers in memory.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] members  up to 100 claims whose handlers are in memory, each as "<task ID>|<fencing
                    token>"

Returns  the members that the caller must evict from its run cache. A member is listed if its task
         has ended or is no longer reserved. It is also listed if another process has tried to claim
         the task, and the caller has not resumed the task within 500 ms.

See run_cache/lib/reservation.
]]
--- @import now from lib/clock
--- @import run_cache/lib/reservation as reservation
--- @import load_state from tasks/lib/record

local PATIENCE_MS = 500

local function must_evict(member)
  local id = string.sub(member, 1, LENGTH.ID)
  local found = reservation.of_claim(member)
  if not found then return true end
  -- Renew the reservation even if the run will be evicted. No other process may replay the task
  -- until the evicted handler has left its `with` and `finally` blocks.
  redis.call('PEXPIRE', KEYS[1] .. 'cached:' .. id, reservation.TTL_MS)
  local state = load_state(id)
  if state == STATE.SCHEDULED then
    return now - (reservation.handed_over_at(id, found.process) or now) > PATIENCE_MS
  end
  return state ~= STATE.SUSPENDED and state ~= STATE.READY and state ~= STATE.RUNNING
end

local leaving = {}
for at = ARG_INDEX.members, #ARGV do
  if must_evict(ARGV[at]) then leaving[#leaving + 1] = ARGV[at] end
end
return leaving
