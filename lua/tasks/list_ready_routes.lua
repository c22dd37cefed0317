--[[
tasks/list_ready_routes: tells an outside agent which kinds of tasks are ready.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  claimant  JSON that describes the agent and the tasks that it wants. ZSET
                   external-claimants keeps the latest 200 for `coordq why`
ARGV[2]  limit     the maximum number of ready lists per queue
ARGV[3...] queues  up to 100 queue names

Returns  {lists, expired, due, outbox, preference}. The last four values are 1 or 0.
         lists       for each queue, the names of its first ready lists, in claim order
         expired     whether a lease has expired. If so, call tasks/reclaim_expired with a limit of
                     100
         due         whether a timer is due. If so, call tasks/promote_due
         outbox      whether changes are waiting to be passed to other shards (see
                     shards/lib/outbox)
         preference  whether the agent should announce when it is idle (see
                     agents/lib/claim_preference)

After a Redis outage, all leases may have expired. The first worker heartbeat then pauses reclaiming
(see tasks/heartbeat). But an outside agent may reconnect sooner, and would reclaim the tasks of
healthy workers. So when this script first sees a worker's expired lease, it does not report the
lease for 10 seconds. STRING expired-lease-seen holds that lease's expiry time, and the key's TTL
shows when it was first seen.
]]
--- @include lib/layout
--- @include lib/clock
--- @include tasks/lib/claim_holder
local function may_reclaim()
  local GRACE_MS = 10000
  local KEEP_MS = 7 * 86400000
  local key = KEYS[1] .. 'expired-lease-seen'
  local expired =
    redis.call('ZRANGEBYSCORE', KEYS[1] .. 'lease', '-inf', now, 'WITHSCORES', 'LIMIT', 0, 100)
  for i = 1, #expired, 2 do
    local _, is_worker = holder_of(expired[i])
    if is_worker then
      if redis.call('MGET', key)[1] == expired[i + 1] then
        return KEEP_MS - redis.call('PTTL', key) >= GRACE_MS
      end
      -- This no-op write lets the script run even when Redis is out of memory. Redis rejects a
      -- script only if its first write needs memory, and PERSIST needs none.
      redis.call('PERSIST', KEYS[1] .. 'lease')
      redis.call('SET', key, expired[i + 1], 'PX', KEEP_MS)
      return false
    end
  end
  return #expired > 0
end

-- Records the calling agent, so that `coordq why` can show it. Uses pcall, so that the agent can
-- still find tasks when Redis is full.
local function note_claimant()
  local key = KEYS[1] .. 'external-claimants'
  if type(redis.pcall('ZADD', key, string.format('%.0f', now), ARG.claimant)) ~= 'number' then
    return
  end
  redis.call('ZREMRANGEBYRANK', key, 0, -201)
  redis.call('PEXPIRE', key, 86400000)
end

note_claimant()
local due = #redis.call('ZRANGEBYSCORE', KEYS[1] .. 'due', '-inf', now, 'LIMIT', 0, 1)
local lists = {}
local last = string.format('%.0f', tonumber(ARG.limit) - 1)
for i = ARG_INDEX.queues, #ARGV do
  lists[#lists + 1] = redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. ARGV[i], 0, last)
end
return {
  lists,
  may_reclaim() and 1 or 0,
  due,
  redis.call('EXISTS', KEYS[1] .. 'outboxes'),
  redis.call('EXISTS', KEYS[1] .. 'claim-preference'),
}
