--[[
work/list_ready_routes: returns which kinds of tasks are ready, for a claimant that has no list of handlers.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...]         queues, at most 100

Returns  {{{list, ...}, ...}, expired, due, outbox, preference}
         list      for each queue its ready lists, the most urgent first, as work/claim reads them
         expired   1: a lease has expired, call work/reclaim_expired | 0
         due       1: something is due, call work/promote_due | 0
         outbox    1: there are entries for other shards | 0
         preference  1: better agents are preferred, so say when you are idle, see lib/claim_preference | 0
]]
--- @include lib/clock
local function has_passed(key)
  return #redis.call('ZRANGEBYSCORE', KEYS[1] .. key, '-inf', now, 'LIMIT', 0, 1)
end

local lists = {}
for i, queue in ipairs(ARGV) do lists[i] = redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. queue, 0, -1) end
return { lists, has_passed('lease'), has_passed('due'), redis.call('EXISTS', KEYS[1] .. 'outboxes'),
  redis.call('EXISTS', KEYS[1] .. 'claim-preference') }
