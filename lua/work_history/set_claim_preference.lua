--[[
work_history/set_claim_preference: says for ten seconds which workers leave new tasks to others.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's
ARGV[2]  head_start_ms  for how long they leave them
ARGV[3...] workers  at most 1000, each:
         worker    its name
         better    see agents/lib/claim_preference

Returns  1
]]
--- @include lib/epoch
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local key = KEYS[1] .. 'claim-preference'
redis.call('UNLINK', key)
if #ARGV >= ARG_INDEX.workers then
  redis.call('HSET', key, ' ', ARG.head_start_ms, unpack(ARGV, ARG_INDEX.workers))
  redis.call('PEXPIRE', key, 10000)
end
return 1
