--[[
agents/reserve_name: reserves the name of an agent for one client, or frees it.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the agent's name
ARGV[2]  owner     a string that identifies the client
ARGV[3]  replaces  a previous owner whose reservation may be taken over, or "" if there is none
ARGV[4]  ttl_ms    how long the reservation lasts; 0 releases the name

Returns  the name's owner before this call, or "" if the name was free. If the name belongs to a
         client other than `owner` or `replaces`, the script changes nothing.
]]
local key = KEYS[1] .. 'agent-owner:' .. ARG.name
-- Unlike GET, MGET does not fail on a key of the wrong type.
local previous = redis.call('MGET', key)[1] or ''
if previous ~= '' and previous ~= ARG.owner and previous ~= ARG.replaces then return previous end
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('DEL', key)
if ARG.ttl_ms ~= '0' then redis.call('SET', key, ARG.owner, 'PX', ARG.ttl_ms) end
return previous
