--[[
supervisor/set_leader_report: stores the status report of one of the leader's services.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  epoch     the leader's epoch
ARGV[2]  service   the name of the service
ARGV[3]  facts     the report, as JSON
ARGV[4]  ttl_ms    how long the report is kept

Returns  1 on success
]]
--- @import stale_epoch_error from lib/epoch

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
redis.call('SET', KEYS[1] .. 'report:' .. ARG.service, ARG.facts, 'PX', ARG.ttl_ms)
return 1
