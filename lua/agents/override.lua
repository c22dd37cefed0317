--[[
agents/override: sets the fields of an agent's profile that an operator overrides.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the agent's name
ARGV[2]  expected  the agent's version as the caller last read it, to detect concurrent changes
ARGV[3]  override  single-line JSON that replaces the previous override, or {} for none
ARGV[4]  who       the operator's name, without spaces

Returns  one of:
         {"ok", version}        the override is stored, and this is the agent's version now
         {"conflict", version}  the agent has this version instead of `expected`, so nothing was
                                changed
         {"unknown", 0}         there is no such agent
         Fails with the error WRONGSTORE <url> if overrides must be changed in the consensus store
         at that URL instead.
]]
--- @once
--- @import load_agent, set_override from agents/lib/agents
--- @import wrong_store_error from supervisor/lib/election_mode

local refused = wrong_store_error('')
if refused then return refused end
-- This write comes first so that the script fails before any change if Redis is out of memory.
redis.call('SET', KEYS[1] .. 'agents:revision', '0', 'NX')
local agent = load_agent(ARG.name)
if not agent then return { 'unknown', 0 } end
if agent.override == ARG.override then return { 'ok', agent.version } end
if agent.version ~= tonumber(ARG.expected) then return { 'conflict', agent.version } end
set_override(ARG.name, agent, ARG.override, ARG.who)
return { 'ok', agent.version }
