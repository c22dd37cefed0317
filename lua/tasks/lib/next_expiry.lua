--[[
tasks/lib/next_expiry: finds out when the next lease on the shard ends.
]]
--- @import now from lib/clock
--- @import count_claims from tasks/lib/worker_lease

-- Returns when the first lease of a worker ends, or nil. Removes the expired leases of workers that
-- hold no claims, since nobody has to wait for those.
local function first_worker_expiry()
  local REMOVALS_MAX = 100
  local key = KEYS[1] .. 'worker-leases'
  for _ = 1, REMOVALS_MAX do
    local worker, score = unpack(redis.call('ZRANGE', key, '0', '0', 'WITHSCORES'))
    local ends_ms = tonumber(score)
    if not worker or ends_ms > now or count_claims(worker) > 0 then return ends_ms end
    redis.call('ZREM', key, worker)
  end
  return now
end

-- Returns the time until the next lease of a worker or of a single claim ends, or false if there is
-- no lease. The time is 0 or negative if a lease has expired.
local function next_expiry_ms()
  local NEVER = LEASE.FIRST_WORKER_SCORE
  local first_claim = redis.call('ZRANGE', KEYS[1] .. 'lease', '0', '0', 'WITHSCORES')
  local ends_ms = math.min(tonumber(first_claim[2]) or NEVER, first_worker_expiry() or NEVER)
  return ends_ms < NEVER and math.ceil(ends_ms - now)
end

return { next_expiry_ms = next_expiry_ms }
