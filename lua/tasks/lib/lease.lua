--[[
tasks/lib/lease: issues fencing tokens, and stores the leases of newly claimed tasks.

A fencing token ("fence") is max(last token + 1, now in microseconds). So tokens keep growing even
if a failover has lost the last token.

STRING claimant:<name> stores the nonce and the claims of a caller's latest batch. If the reply is
lost, the caller retries with the same nonce and gets the same tasks.
]]
--- @import now, now_us from lib/clock
--- @import worker_score from tasks/lib/worker_lease

-- Returns what a claim needs to know of earlier ones: the claimant's last grant, the last fencing
-- token, and the version of ZSET routes. MGET cannot fail on a key of the wrong type, which would
-- lose any tasks that were already popped from their ready lists.
local function read_claim_state(claimant)
  local root = KEYS[1]
  return unpack(
    redis.call('MGET', root .. 'claimant:' .. claimant, root .. 'fence', root .. 'routes-version')
  )
end

local function next_fence(last_fence)
  local last = tonumber(last_fence) or 0
  -- Ignore a stored token of 2^53 or more, which a Lua number cannot increment exactly.
  return math.max(last < 2 ^ 53 and last + 1 or 0, now_us)
end

-- Stores the claims ("id|fence") in `members`, under their worker's lease or each with its own. The
-- claims must have consecutive fencing tokens, starting at `first`.
local function write_leases(members, first, claimant, nonce, lease_ms)
  local key = KEYS[1] .. 'lease'
  local score = string.format('%d', now + lease_ms)
  local worker = string.match(claimant, '^([^/:]+)/%d[^:]*:') -- "<worker>/<child>:<loop>"
  if worker then
    -- The worker normally has a lease. But this call may arrive after that lease was reclaimed, and
    -- without one the new claims would never expire.
    redis.call('ZADD', KEYS[1] .. 'worker-leases', 'NX', score, worker)
    score = worker_score(worker)
  end
  local leases = {}
  -- For a larger batch, make Redis use the faster skip list encoding for this ZSET, by briefly
  -- adding a long member. Redis would otherwise store a small ZSET as a listpack, which it searches
  -- linearly.
  local long_member = #members >= 8 and string.rep('-', 65)
  if long_member then redis.call('ZADD', key, score, long_member) end
  for i, member in ipairs(members) do
    leases[2 * i - 1], leases[2 * i] = score, member
  end
  redis.call('ZADD', key, unpack(leases))
  if long_member then redis.call('ZREM', key, long_member) end
  redis.call('SET', KEYS[1] .. 'fence', string.format('%d', first + #members - 1))
  local last_grant = nonce .. ' ' .. table.concat(members, ' ')
  local keep_ms = string.format('%d', lease_ms * 2)
  redis.call('SET', KEYS[1] .. 'claimant:' .. claimant, last_grant, 'PX', keep_ms)
end

-- Recognizes a retried claim request. If the caller's previous request had the same nonce, returns
-- the claims ("id|fence") that were granted then, separated by spaces. Otherwise returns nil.
local function repeated_grant(last, nonce)
  return last and string.sub(last, 1, #nonce + 1) == nonce .. ' ' and string.sub(last, #nonce + 2)
    or nil
end

return {
  read_claim_state = read_claim_state,
  next_fence = next_fence,
  write_leases = write_leases,
  repeated_grant = repeated_grant,
}
