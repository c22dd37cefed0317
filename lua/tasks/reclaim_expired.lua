--[[
tasks/reclaim_expired: releases claims whose lease has expired.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" for any other caller, such as a worker
ARGV[2]  limit     the maximum number of claims to release, from 1 to 1000

Returns  {reclaimed, grace_ms, expires_in_ms}
         reclaimed      how many claims were released
         grace_ms       how much longer reclaiming is suspended after a Redis outage (see
                        tasks/heartbeat), or 0 if it is not suspended
         expires_in_ms  the time until the next lease expires, or nil if no task is claimed

If the worker had stopped sending heartbeats when the lease expired, a crash is counted against the
task. If the worker was alive, it presumably never got the reply to its claim, so no crash is
counted. Workers that were silent for a day are removed.
]]
--- @include lib/epoch
--- @include tasks/lib/finalize_task
--- @include tasks/lib/release_claim
local FORGOTTEN_MS = 86400000

-- Returns whether a worker was alive at the time `ended`, when one of its leases expired. It counts
-- as alive if its last heartbeat was less than half a lease before then.
--
-- The lease duration is estimated from the TTL of worker:<name>, which tasks/heartbeat sets to
-- three leases. Up to two heartbeats in a row can skip renewing that TTL, so the estimate can be
-- slightly low.
local function was_alive(worker, ended)
  local last_heartbeat = tonumber(redis.call('ZSCORE', KEYS[1] .. 'workers', worker) or '0')
  local info_ms = redis.call('PTTL', KEYS[1] .. 'worker:' .. worker)
  local lease_ms = (info_ms + now - last_heartbeat) / 3
  return info_ms > 0 and ended - last_heartbeat < lease_ms / 2
end

--- @include durability/lib/last_stall
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local grace_ms = redis.call('PTTL', KEYS[1] .. 'reclaim-grace')
-- Reclaim nothing just after replication has stalled. A worker may be configured to wait until
-- Redis replicas confirm each claim. During the stall, such a worker did not know about its new
-- claims, so it could not renew their leases.
local AFTER_STALL_MS = 5000
grace_ms = math.max(grace_ms, last_stall_ms() + AFTER_STALL_MS - now)
if grace_ms > 0 then return { 0, grace_ms, grace_ms } end
local expired =
  redis.call('ZRANGEBYSCORE', KEYS[1] .. 'lease', '-inf', now, 'WITHSCORES', 'LIMIT', 0, ARG.limit)
local reclaimed = 0
for i = 1, #expired, 2 do
  local member = expired[i]
  redis.call('ZREM', KEYS[1] .. 'lease', member)
  local id = string.sub(member, 1, LENGTH.ID)
  local task = load_record(id)
  if runs_under(task, member) then
    change_counter(task.queue, 'reclaimed', 1)
    local worker = string.match(task.worker, '^[^/]*')
    local has_crashed = not was_alive(worker, tonumber(expired[i + 1]))
    release_claim(task, 'lease-expired', has_crashed)
    reclaimed = reclaimed + 1
  elseif not task then
    add_unreadable_dead_letter(id)
  end
end
redis.call('ZREMRANGEBYSCORE', KEYS[1] .. 'workers', '-inf', now - FORGOTTEN_MS)
flush_changes()
local next_expiry = redis.call('ZRANGE', KEYS[1] .. 'lease', 0, 0, 'WITHSCORES')
return { reclaimed, 0, next_expiry[2] and math.ceil(next_expiry[2] - now) or false }
