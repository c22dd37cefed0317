--[[
tasks/reclaim_expired: releases claims whose lease has expired.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" for any other caller, such as a worker
ARGV[2]  limit     the maximum number of claims to release, from 1 to 1000
ARGV[3...] unknown  claims of the calling worker that none of its children knows, presumably
                   because a reply was lost. They are released first, and count towards `limit`

Returns  {reclaimed, grace_ms, expires_in_ms}
         reclaimed      how many claims were released
         grace_ms       how much longer reclaiming is suspended after a Redis outage (see
                        lib/outage), or 0 if it is not suspended
         expires_in_ms  the time until the next lease expires, or nil if there is no lease

An expired lease counts as a crash of its task, and an unknown claim does not. Workers that were
silent for a day are removed.
]]
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import detect_outage from lib/outage
--- @import last_stall_ms from durability/lib/last_stall
--- @import add_unreadable_dead_letter, flush_changes from tasks/lib/finalize_task
--- @import next_expiry_ms from tasks/lib/next_expiry
--- @import change_counter from tasks/lib/queue
--- @import is_worker_child, load_record, runs_under from tasks/lib/record
--- @import release_claim from tasks/lib/release_claim
--- @import worker_score from tasks/lib/worker_lease

local FORGOTTEN_MS = 86400000
local AFTER_STALL_MS = 5000
local lease_key = KEYS[1] .. 'lease'
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end

local outage_since_ms, outage_until_ms = detect_outage()
-- Reclaim nothing just after replication has stalled either. A caller does not know its new claims
-- until the replicas have confirmed them.
local after_stall_ms = last_stall_ms() + AFTER_STALL_MS - now
local grace_ms = math.max(redis.call('PTTL', KEYS[1] .. 'reclaim-grace'), after_stall_ms)
if grace_ms > 0 then return { 0, grace_ms, grace_ms } end

local room = tonumber(ARG.limit)
local reclaimed = 0

local function reclaim(member, has_crashed)
  room = room - 1
  if redis.call('ZREM', lease_key, member) == 0 then return end
  local id = string.sub(member, 1, LENGTH.ID)
  local task = load_record(id)
  if runs_under(task, member) then
    change_counter(task.queue, 'reclaimed', 1)
    release_claim(task, 'lease-expired', has_crashed)
    reclaimed = reclaimed + 1
  elseif not task then
    add_unreadable_dead_letter(id)
  end
end

-- Outside agents renew their leases less often than workers, and need not retry a renewal that
-- failed. So if the last outage may have cost such an agent its lease, this extends the lease until
-- as much time has passed as the outage took. Returns whether it did.
local function extend_after_outage(member, ended_ms)
  local outage_ms = math.min(outage_until_ms - outage_since_ms, LEASE.OUTSIDE_GRACE_MAX_MS)
  local grace_ends_ms = outage_until_ms + outage_ms
  if now >= grace_ends_ms or ended_ms <= outage_since_ms then return false end
  local task = load_record(string.sub(member, 1, LENGTH.ID))
  if not runs_under(task, member) or is_worker_child(task.worker) then return false end
  if tonumber(task.since) >= outage_until_ms then return false end
  redis.call('PERSIST', lease_key) -- This lets Redis accept the next write at maxmemory.
  redis.call('ZADD', lease_key, string.format('%d', grace_ends_ms), member)
  return true
end

local function reclaim_single_leases()
  local expired =
    redis.call('ZRANGEBYSCORE', lease_key, '-inf', now, 'WITHSCORES', 'LIMIT', 0, room)
  for i = 1, #expired, 2 do
    local member, ended_ms = expired[i], tonumber(expired[i + 1])
    if not extend_after_outage(member, ended_ms) then reclaim(member, true) end
  end
end

-- next_expiry_ms removes a worker's lease once the worker has no claims left.
local function reclaim_worker_leases()
  local key = KEYS[1] .. 'worker-leases'
  for _, worker in ipairs(redis.call('ZRANGEBYSCORE', key, '-inf', now, 'LIMIT', 0, room)) do
    local score = worker_score(worker)
    for _, member in ipairs(redis.call('ZRANGEBYSCORE', lease_key, score, score, 'LIMIT', 0, room)) do
      reclaim(member, true)
    end
  end
end

for i = ARG_INDEX.unknown, math.min(#ARGV, ARG_INDEX.unknown + room - 1) do
  reclaim(ARGV[i], false)
end
reclaim_single_leases()
reclaim_worker_leases()
redis.call('ZREMRANGEBYSCORE', KEYS[1] .. 'workers', '-inf', now - FORGOTTEN_MS)
flush_changes()
return { reclaimed, 0, next_expiry_ms() }
