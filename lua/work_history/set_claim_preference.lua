--[[
work_history/set_claim_preference: stores which workers get a head start on new tasks.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch
ARGV[2]  head_start_ms  how long a new task is reserved for workers with a better track record
ARGV[3...] workers  up to 1000 workers, with two arguments for each:
         worker    the worker's name
         better    for each task name, the workers with a better track record than this worker. See
                   agents/lib/claim_preference for the format

Returns  1 on success

The setting expires after ten seconds, unless the leader stores it again.
]]
--- @import stale_epoch_error from lib/epoch

local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local key = KEYS[1] .. 'claim-preference'
redis.call('UNLINK', key)
if #ARGV >= ARG_INDEX.workers then
  -- The field named " " (a space) holds the head start. All other fields are worker names.
  redis.call('HSET', key, ' ', ARG.head_start_ms, unpack(ARGV, ARG_INDEX.workers))
  redis.call('PEXPIRE', key, 10000)
end
return 1
