--[[
agents/heartbeat: keeps an external agent (one that no worker hosts) online.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the agent's name
ARGV[2]  load      how busy the agent is, from 0 (idle) to 1 (busy), or "" if unknown

Returns  the number of milliseconds for which the agent now counts as online, or:
         0         the agent is not registered
         -1        the heartbeat was ignored, because the agent is registered as hosted by workers
]]
--- @import now from lib/clock
--- @import has_external_heartbeat, load_agent, note_online from agents/lib/agents

local name = ARG.name
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
local agent = load_agent(name)
if not agent then return 0 end
if agent.kind == AGENT_KIND.HOSTED then return -1 end
local known = redis.call('HGET', KEYS[1] .. 'external-agents', name)
local last_ttl_ms = known and string.match(known, '^%d+ (%d+)')
local ttl_ms = tonumber(last_ttl_ms or cjson.decode(agent.profile).ttl_ms or 30000)
local was_online = has_external_heartbeat(name)
local heartbeat = string.format('%.0f %.0f %s', now + ttl_ms, ttl_ms, ARG.load)
redis.call('HSET', KEYS[1] .. 'external-agents', name, heartbeat)
if not was_online then note_online(name, 'again, outside workers') end
return ttl_ms
