--[[
supervisor/register_candidate: registers a supervisor that runs for leader in a consensus store.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the supervisor's name
ARGV[2]  lease_ms  the supervisor's lease; it stays registered for four lease periods
ARGV[3]  info      JSON for status listings on shard 0, and "" on other shards

Returns  {epoch, server, id, url}
         epoch     the shard's epoch, which a new leader must exceed
         server    an ID that changes with each Redis restart and failover; pass it to
                   supervisor/confirm_leader
         id, url   identify the shard's consensus store; both are "" if it has none
]]
--- @guard layout_error from lib/layout
--- @import BINDING_KEY, current_epoch from lib/epoch
--- @import list_supervisor from supervisor/lib/leader

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
if ARG.info ~= '' then list_supervisor(ARG.name, tonumber(ARG.lease_ms), ARG.info) end
local epoch = current_epoch()
local store_id, store_url = unpack(redis.call('HMGET', BINDING_KEY, 'id', 'url'))
return { epoch, redis.call('GET', KEYS[1] .. 'epoch-server'), store_id or '', store_url or '' }
