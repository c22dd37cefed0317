--[[
agents/register: registers an external agent (one that no worker hosts), or updates its profile.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the agent's name
ARGV[2]  profile   the agent's profile, as single-line JSON
ARGV[3]  ttl_ms    how long the agent stays online without a heartbeat, see agents/heartbeat
ARGV[4]  load      how busy the agent is, from 0 (idle) to 1 (busy), or "" if unknown
ARGV[5]  expected  the version that the agent must currently have. Pass 0 if the agent must not
                   exist yet, or "" to skip the check.

Returns  {"ok", the agent's version}, or one of these rejections:
         {"conflict", version}  the agent has this version instead of `expected` (0 if the agent
                                does not exist)
         {"hosted", count}      this many workers already host an agent of that name
         {"full", 0}            the registry is full

If the profile is unchanged, `expected` is ignored, so that a retried call succeeds.
]]
--- @once
--- @import now from lib/clock
--- @import count_hosts, has_external_heartbeat, has_room_for, load_agent from agents/lib/agents
--- @import note_online, set_profile from agents/lib/agents

local name = ARG.name
local profile = ARG.profile
local expected = ARG.expected
-- This write comes first so that the script fails before any change if Redis is out of memory.
redis.call('SET', KEYS[1] .. 'agents:revision', '0', 'NX')
local hosts = count_hosts(name)
if hosts > 0 then return { 'hosted', hosts } end
local agent = load_agent(name)
local same = agent and agent.profile == profile and agent.kind == AGENT_KIND.EXTERNAL
if expected ~= '' and not same and tonumber(expected) ~= (agent and agent.version or 0) then
  return { 'conflict', agent and agent.version or 0 }
end
if not has_room_for({ name }) then return { 'full', 0 } end
local was_online = has_external_heartbeat(name)
local known = agent ~= nil
local heartbeat = string.format('%.0f %s %s', now + tonumber(ARG.ttl_ms), ARG.ttl_ms, ARG.load)
redis.call('HSET', KEYS[1] .. 'external-agents', name, heartbeat)
agent = set_profile(name, agent, profile, AGENT_KIND.EXTERNAL, 'itself')
if not was_online then note_online(name, (known and 'again, ' or '') .. 'outside workers') end
return { 'ok', agent.version }
