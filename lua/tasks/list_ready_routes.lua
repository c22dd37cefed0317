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
]]
--- @guard layout_error from lib/layout
--- @import now from lib/clock
--- @import watch_for_outage from lib/outage
--- @import next_expiry_ms from tasks/lib/next_expiry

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

-- Returns whether the agent is polling, so that its silence would mean an outage. Calls in a grace
-- period do not count. Otherwise an agent that polls briefly once a minute would begin a new grace
-- period each time, and never take anything over.
local function is_polling()
  local asked_ms = tonumber(redis.call('ZSCORE', KEYS[1] .. 'external-claimants', ARG.claimant))
  if not asked_ms or now - asked_ms > LEASE.DEFAULT_MS / 2 then return false end
  return redis.call('EXISTS', KEYS[1] .. 'reclaim-grace') == 0
end

local due = #redis.call('ZRANGEBYSCORE', KEYS[1] .. 'due', '-inf', now, 'LIMIT', 0, 1)
local expires_in_ms = next_expiry_ms()
local lists = {}
local is_idle = true
local last = string.format('%.0f', tonumber(ARG.limit) - 1)
for i = ARG_INDEX.queues, #ARGV do
  lists[#lists + 1] = redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. ARGV[i], 0, last)
  is_idle = is_idle and #lists[#lists] == 0
end
-- The fleet may have no worker or supervisor that could notice an outage.
if is_idle and expires_in_ms and is_polling() then watch_for_outage() end
note_claimant()
return {
  lists,
  expires_in_ms and expires_in_ms <= 0 and 1 or 0,
  due,
  redis.call('EXISTS', KEYS[1] .. 'outboxes'),
  redis.call('EXISTS', KEYS[1] .. 'claim-preference'),
}
