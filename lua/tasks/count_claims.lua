--[[
tasks/count_claims: counts the claims of a shard.

KEYS[1]  root      prefix of every key of the shard

Returns  {held, expired}, the number of all claims and of those whose lease has expired
]]
--- @import now_text from lib/clock
--- @import count_claims from tasks/lib/worker_lease

local WORKERS_MAX = 500
local expired = redis.call('ZCOUNT', KEYS[1] .. 'lease', '-inf', now_text)
local silent_workers =
  redis.call('ZRANGEBYSCORE', KEYS[1] .. 'worker-leases', '-inf', now_text, 'LIMIT', 0, WORKERS_MAX)
for _, worker in ipairs(silent_workers) do
  expired = expired + count_claims(worker)
end
return { redis.call('ZCARD', KEYS[1] .. 'lease'), expired }
