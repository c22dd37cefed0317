--[[
agents/override: sets the fields of an agent's profile that an operator overrides; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      of the agent
ARGV[2]  expected  the version it must have
ARGV[3]  override  JSON on one line: replaces the override before; {} for none
ARGV[4]  who       the operator: one word

Returns  {status, number}
         ok        number: its version now; unchanged when the override was the same
         conflict  number: its version, which is not the expected one; nothing was changed
         unknown   there is no such agent
         an error WRONGSTORE <url>: that consensus store keeps the overrides
]]
--- @once
--- @include agents/lib/agents
--- @include supervisor/lib/election_mode
local refused = wrong_store_error('')
if refused then return refused end
-- first, because it fails when Redis is full
redis.call('SET', KEYS[1] .. 'agents:revision', '0', 'NX')
local agent = load_agent(ARG.name)
if not agent then return { 'unknown', 0 } end
if agent.override == ARG.override then return { 'ok', agent.version } end
if agent.version ~= tonumber(ARG.expected) then return { 'conflict', agent.version } end
set_override(ARG.name, agent, ARG.override, ARG.who)
return { 'ok', agent.version }
