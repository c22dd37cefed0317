--[[
supervisor/read_heartbeats: returns the heartbeats of all workers to the leader.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  epoch     the leader's epoch
ARGV[2]  seen_ms   the value of `now` in the last reply that the caller received, or 0 at first
ARGV[3...] workers  the workers whose info the leader needs
last     cursor    "" to begin, then what the last call returned

Returns  {cursor, {worker, info, ...}, now, seen, grace_ms, known, {worker, heartbeat_ms, ...},
         expect, writable}
         cursor    "" on the last page. Earlier pages contain only infos, so that all heartbeats
                   are read at the same moment
         seen      the last time at which any leader read the heartbeats, or 0 if none has
         grace_ms  what remains of the grace period after a Redis outage (see lib/outage), or 0
                   if there is none
         known     how many workers the member list has
         expect, writable  the settings from supervisor/set_fleet_policy, or 0 if unset

The leader uses `seen` to notice periods in which nobody watched the heartbeats. So a read must
count only if its reply reached the leader, which the leader confirms with `seen_ms` in its next
call. If each call stored its own time instead, a call that was stuck in a paused Redis would update
`seen` just after the pause, and hide the gap.
]]
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local PAGE = 100
-- The last argument is the cursor: the index in ARGV of the first worker on this page.
local from = tonumber(table.remove(ARGV)) or ARG_INDEX.workers
local infos = {}
for i = from, math.min(#ARGV, from + PAGE - 1) do
  -- Unlike GET, MGET treats a key of the wrong type as missing instead of failing.
  local info = redis.call('MGET', KEYS[1] .. 'worker:' .. ARGV[i])[1]
  if info then
    infos[#infos + 1] = ARGV[i]
    infos[#infos + 1] = info
  end
end
if from + PAGE <= #ARGV then return { tostring(from + PAGE), infos } end
local members_key = KEYS[1] .. 'members'
local policy_key = KEYS[1] .. 'policy'
local seen = tonumber(redis.call('HGET', members_key, '*seen') or '0') or 0
local last_seen = tonumber(ARG.seen_ms)
-- After the clock has jumped back, the time of the last read may be in the future. Ignore it, or
-- the leader could not notice periods in which nobody read the heartbeats.
if seen > now then seen = 0 end
if last_seen > seen then redis.call('HSET', members_key, '*seen', ARG.seen_ms) end

local heartbeats = redis.call('ZRANGE', KEYS[1] .. 'workers', 0, -1, 'WITHSCORES')
local known = redis.call('HLEN', members_key)
for _, field in ipairs({ '*seen', '*detector_state' }) do
  known = known - redis.call('HEXISTS', members_key, field)
end
local expect, writable = unpack(redis.call('HMGET', policy_key, 'expect', 'writable'))
return {
  '',
  infos,
  now,
  math.max(seen, last_seen),
  math.max(0, redis.call('PTTL', KEYS[1] .. 'reclaim-grace')),
  known,
  heartbeats,
  tonumber(expect or '0') or 0,
  tonumber(writable or '0') or 0,
}
