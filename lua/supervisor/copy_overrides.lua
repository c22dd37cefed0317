--[[
supervisor/copy_overrides: copies a page of agents' overrides from the store; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  copy      the version of the settings, as given to supervisor/copy_settings
ARGV[2]  last      1: the copy is complete with this page | 0: more follow
ARGV[3]  who       who last changed an override: one word
ARGV[4...] agents  up to 100, each:
         name      of the agent
         override  JSON on one line; {} for none

Returns  1; 0 another copy was begun meanwhile, nothing was changed

HASH agent-overrides keeps them also for agents that Redis does not know now, until these register.
]]
--- @include agents/lib/agents
--- @include supervisor/lib/election_mode
-- A full Redis allows this first write, and then all others: operators can act when Redis is full.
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
