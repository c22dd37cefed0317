--[[
agents/heartbeat: renews the registration of an agent outside workers; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      of the agent
ARGV[2]  load      0 idle to 1 busy, as text; "" when unknown

Returns  for how many milliseconds it counts as online from now on, or:
         0         no such agent is known, so register it
         -1        workers host it, and their heartbeats count
]]
--- @include agents/lib/agents
local name = ARG.name
-- A full Redis allows this first write, and then all others: who is there must be known when Redis
-- is full.
redis.call('PERSIST', KEYS[1] .. 'lease')
local agent = load_agent(name)
if not agent then return 0 end
if agent.kind == AGENT_KIND.HOSTED then return -1 end
local known = redis.call('HGET', KEYS[1] .. 'external-agents', name)
local last_ttl_ms = known and string.match(known, '^%d+ (%d+)')
local ttl_ms = tonumber(last_ttl_ms or cjson.decode(agent.profile).ttl_ms or 30000)
local was_online = has_external_heartbeat(name)
redis.call(
  'HSET',
  KEYS[1] .. 'external-agents',
  name,
  string.format('%.0f', now + ttl_ms) .. ' ' .. string.format('%.0f', ttl_ms) .. ' ' .. ARG.load
)
if not was_online then note_online(name, 'again, outside workers') end
return ttl_ms
