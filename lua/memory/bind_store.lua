--[[
memory/bind_store: records which external database (cold store) archives memory entries.
Call it only on shard 0.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  epoch       the leader's epoch, or '' for a client
ARGV[2]  expected    the recorded store identity as the caller last read it, or '' if there was
                     none. If it has changed since, the script does nothing.
ARGV[3]  identity    the identity of the caller's store, or 'redis' if it has none
ARGV[4]  shown       the store's URL without credentials

Returns  1 if the fleet now uses the caller's store, otherwise 0
]]
--- @import stale_epoch_error from lib/epoch

local stale = stale_epoch_error(ARG.epoch)
if stale then return stale end
local key = KEYS[1] .. 'memory:store'
local bound = redis.call('HGET', key, 'identity') or ''
if bound ~= ARG.expected then return bound == ARG.identity and 1 or 0 end
redis.call('DEL', key) -- A full Redis allows this DEL, and then any later write in the script.
redis.call('HSET', key, 'identity', ARG.identity, 'shown', ARG.shown, 'restore_after', '')
return 1
