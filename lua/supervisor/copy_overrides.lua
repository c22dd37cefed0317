--[[
supervisor/copy_overrides: copies a page of agent overrides from the consensus store to Redis.

An override is an operator's change to an agent's profile. If the fleet has a consensus store, that
store holds the overrides, and Redis has a copy.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  copy      the version of the settings, as given to supervisor/copy_settings
ARGV[2]  last      1 for the last page, otherwise 0
ARGV[3]  who       the name of whoever last changed an override, without spaces
ARGV[4...] agents  up to 100 agents, with two arguments for each:
         name      the agent's name
         override  the override as one line of JSON, or {} to remove it

Returns  1 on success, or 0 if nothing was written because another version is now being copied

HASH agent-overrides also keeps the overrides of unknown agents, which apply once they register.
]]
--- @import BINDING_KEY from lib/epoch
--- @import load_agent, set_override from agents/lib/agents
--- @import binding_number from supervisor/lib/election_mode

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
if tonumber(ARG.copy) ~= binding_number('copying') then return 0 end
for i = ARG_INDEX.agents, #ARGV, 2 do
  local name = ARGV[i]
  local override = ARGV[i + 1]
  local agent = load_agent(ARGV[i])
  if override == '{}' then
    redis.call('HDEL', KEYS[1] .. 'agent-overrides', name)
  else
    redis.call('HSET', KEYS[1] .. 'agent-overrides', name, override)
  end
  if agent and agent.override ~= override then set_override(name, agent, override, ARG.who) end
end
if ARG.last == '1' then redis.call('HSET', BINDING_KEY, 'copied', ARG.copy) end
return 1
