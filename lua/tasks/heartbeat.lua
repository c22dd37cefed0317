--[[
tasks/heartbeat: renews a worker's registration and its lease, whatever the number of its claims.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker name
ARGV[2]  lease_ms  the new lease duration, counted from now
ARGV[3]  info      JSON about the worker, or "" when it has not changed
ARGV[4]  joins     "1" to register the worker if it is unknown, otherwise ""

Returns  {known, expires_in_ms, held, {cancelled claim, ...}}
         known          1 if the worker is registered, or 0 if it was declared dead and removed.
                        Only a heartbeat with `joins` registers it again, so the worker learns of
                        the removal even if a reply is lost
         expires_in_ms  the time until the next lease expires on this shard. Call
                        tasks/reclaim_expired after this time, or at once if it is 0 or negative
         held           how many claims the worker holds; see tasks/list_worker_claims
         cancelled claim  a claim of this worker, as "<task ID>|<fencing token>", whose task was
                        cancelled or has timed out. The worker normally knows that from its inbox,
                        so each call checks only a sample of the shard's cancelled tasks
]]
--- @guard layout_error from lib/layout
--- @import now, now_text from lib/clock
--- @import detect_outage from lib/outage
--- @import read_holder from tasks/lib/claim_holder
--- @import next_expiry_ms from tasks/lib/next_expiry
--- @import count_claims from tasks/lib/worker_lease

local INFO_LEASES = 3
local CANCELS_SAMPLE = 100
local lease_ms = tonumber(ARG.lease_ms)
local info_key = KEYS[1] .. 'worker:' .. ARG.worker

local function find_cancelled()
  local cancelled = {}
  for _, id in ipairs(redis.call('SRANDMEMBER', KEYS[1] .. 'cancels', CANCELS_SAMPLE)) do
    local fence, holder = read_holder(id)
    if holder and string.match(holder, '^([^/]+)/') == ARG.worker then
      cancelled[#cancelled + 1] = id .. '|' .. fence
    end
  end
  return cancelled
end

-- Keep PEXPIRE as the first write. Redis accepts it even when out of memory, and then also accepts
-- the script's later writes.
local known = redis.call('PEXPIRE', info_key, lease_ms * INFO_LEASES)
if ARG.info ~= '' and known == 1 then
  redis.call('SET', info_key, ARG.info, 'KEEPTTL')
elseif ARG.info ~= '' and ARG.joins == '1' then
  redis.call('SET', info_key, ARG.info, 'PX', lease_ms * INFO_LEASES)
  known = 1
end

local _, _, last_heartbeat_ms = detect_outage()
-- If all workers were silent, the others get time to come back, even if the leader could call.
if last_heartbeat_ms > 0 and now - last_heartbeat_ms > lease_ms / 2 then
  redis.call('SET', KEYS[1] .. 'reclaim-grace', '1', 'PX', lease_ms)
end
redis.call('ZADD', KEYS[1] .. 'workers', now_text, ARG.worker)
redis.call('ZADD', KEYS[1] .. 'worker-leases', string.format('%d', now + lease_ms), ARG.worker)
return { known, next_expiry_ms(), count_claims(ARG.worker), find_cancelled() }
