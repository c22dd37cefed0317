--[[
tasks/heartbeat: renews a worker's registration and the leases of its claims.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker name
ARGV[2]  lease_ms  the new lease duration, counted from now
ARGV[3]  info      JSON about the worker, or "" when it has not changed
ARGV[4]  joins     "1" to register the worker if it is unknown, otherwise ""
ARGV[5...] claims  up to 1000 claims that the worker holds, each as "<task ID>|<fencing token>"

Returns  {known, expires_in_ms, {lost claim, ...}, {cancelled claim, ...}, now_ms}
         known          1 if the worker is registered, or 0 if it was declared dead and removed.
                        Only a heartbeat with `joins` registers it again, so the worker learns of
                        the removal even if a reply is lost
         expires_in_ms  the time until the next lease of any worker expires on this shard, or nil if
                        no task is claimed. Call tasks/reclaim_expired after this time, or at once
                        if it is 0 or negative
         now_ms         Redis's time, which lets the worker send later heartbeats without this
                        script

Once a worker knows Redis's time, it may send two plain commands instead of calling this script:

  ZADD workers XX GT CH <now> <worker>
  ZADD lease XX GT CH <now + lease> <claim> ...

Because of XX, these commands cannot bring back a removed worker. With every third heartbeat, the
worker also reads the time and the next lease expiry, and checks that its info still exists and that
nothing is cancelled. It must call this script if the first ZADD does not return 1, if a check
fails, or if its info has changed.

If no worker has sent a heartbeat for more than half a lease, the script assumes that Redis was
unavailable. No claim is then reclaimed for one lease duration, so that every worker can send a
heartbeat first.
]]
--- @include lib/layout
--- @include lib/clock
local lease_ms = tonumber(ARG.lease_ms)
local info_key = KEYS[1] .. 'worker:' .. ARG.worker

-- Extends the leases of claims, and returns the claims that have lost their lease.
local function extend_leases(claims)
  local expiry = string.format('%.0f', now + lease_ms)
  local scored = {}
  for i, claim in ipairs(claims) do
    scored[2 * i - 1], scored[2 * i] = expiry, claim
  end
  -- Normally ZADD reports that every lease was extended. Only if it does not are the leases looked
  -- up, to find the lost ones.
  local extended = redis.call('ZADD', KEYS[1] .. 'lease', 'XX', 'CH', unpack(scored))
  if extended == #claims then return {} end
  local lost = {}
  for i, score in ipairs(redis.call('ZMSCORE', KEYS[1] .. 'lease', unpack(claims))) do
    if not score then lost[#lost + 1] = claims[i] end
  end
  return lost
end

-- Returns the claims whose tasks were cancelled or have timed out, skipping the claims in `lost`.
local function find_cancelled(claims, lost)
  if redis.call('EXISTS', KEYS[1] .. 'cancels') == 0 then return {} end
  local is_lost, ids, cancelled = {}, {}, {}
  for _, claim in ipairs(lost) do
    is_lost[claim] = true
  end
  for i, claim in ipairs(claims) do
    ids[i] = string.sub(claim, 1, LENGTH.ID)
  end
  for i, is_member in ipairs(redis.call('SMISMEMBER', KEYS[1] .. 'cancels', unpack(ids))) do
    if is_member == 1 and not is_lost[claims[i]] then cancelled[#cancelled + 1] = claims[i] end
  end
  return cancelled
end

-- Extend the worker's registration by three lease periods. That factor, here and below, must match
-- INFO_LEASES in coordq/work/tasks/calls/heartbeat.py.
--
-- Keep PEXPIRE as the first write. Redis accepts it even when out of memory, and then also accepts
-- the script's later writes.
local known = redis.call('PEXPIRE', info_key, lease_ms * 3)
if ARG.info ~= '' and known == 1 then
  redis.call('SET', info_key, ARG.info, 'KEEPTTL')
elseif ARG.info ~= '' and ARG.joins == '1' then
  redis.call('SET', info_key, ARG.info, 'PX', lease_ms * 3)
  known = 1
end
local last_heartbeat = redis.call('ZRANGE', KEYS[1] .. 'workers', -1, -1, 'WITHSCORES')[2]
if last_heartbeat and now - tonumber(last_heartbeat) > lease_ms / 2 then
  redis.call('SET', KEYS[1] .. 'reclaim-grace', '1', 'PX', lease_ms)
end
redis.call('ZADD', KEYS[1] .. 'workers', now, ARG.worker)

local lost, cancelled = {}, {}
local claims = { unpack(ARGV, ARG_INDEX.claims) }
if #claims > 0 then
  lost = extend_leases(claims)
  cancelled = find_cancelled(claims, lost)
end
local next_expiry = redis.call('ZRANGE', KEYS[1] .. 'lease', 0, 0, 'WITHSCORES')
return { known, next_expiry[2] and math.ceil(next_expiry[2] - now) or false, lost, cancelled, now }
