--[[
supervisor/register_candidate: lists a supervisor of a consensus store, and prepares it to lead.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      of the supervisor
ARGV[2]  lease_ms  its lease; it stays listed for four of them
ARGV[3]  info      JSON: where it runs, for lists; "" on shards other than 0, which keep no list

Returns  {epoch, server, id, url}
         epoch     a new leader needs a higher one
         server    changes with each restart and failover; for supervisor/confirm_leader
         id, url   of the shard's store; empty in lease mode
]]
--- @include lib/layout
--- @include lib/epoch
--- @include supervisor/lib/leader
-- A full Redis allows this first write, and then all others: somebody must lead when Redis is full.
redis.call('PERSIST', KEYS[1] .. 'lease')
if ARG.info ~= '' then list_supervisor(ARG.name, tonumber(ARG.lease_ms), ARG.info) end
local epoch = current_epoch()
local store_id, store_url = unpack(redis.call('HMGET', BINDING_KEY, 'id', 'url'))
return { epoch, redis.call('GET', KEYS[1] .. 'epoch-server'), store_id or '', store_url or '' }
