--[[
tasks/lib/worker_lease: gives each worker one lease, under which all its claims live.

ZSET worker-leases has the time at which each worker's lease ends. In ZSET lease, the score of a
worker's claim is not a time but the worker's *score*, a hash of its name that lies far beyond any
time. So Redis can count and list a worker's claims without another index.

Any other score in ZSET lease is the time at which that claim's own lease ends. Outside agents have
such claims, and so do the workers of releases up to 0.5.0.
]]
local function worker_score(worker)
  -- The name as a number, modulo a prime just below 2 ^ 44, so that every product is exact.
  local bytes, hash = { string.byte(worker, 1, -1) }, 0
  for i = 1, #bytes do
    hash = (hash * 256 + bytes[i]) % 17592186044399
  end
  return string.format('%d', LEASE.FIRST_WORKER_SCORE + hash)
end

local function count_claims(worker)
  local score = worker_score(worker)
  return redis.call('ZCOUNT', KEYS[1] .. 'lease', score, score)
end

return { worker_score = worker_score, count_claims = count_claims }
