--[[
agents/register: registers an agent outside workers, or updates its profile; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      of the agent
ARGV[2]  profile   JSON on one line
ARGV[3]  ttl_ms    how long it counts as online without a heartbeat, see agents/heartbeat
ARGV[4]  load      0 idle to 1 busy, as text; "" when unknown
ARGV[5]  expected  the version it must have, 0: it must be new; "" any

Returns  {status, number}
         ok        number: its version
         conflict  number: its version, which is not the expected one, 0 for none; nothing was
                   changed
         hosted    number: so many workers host it, and describe it; nothing was changed
         full      the registry is full; nothing was changed

Called again with the same profile it returns ok, whatever is expected, because that may be a
repeated call.
]]
--- @once
--- @include agents/lib/agents
local name = ARG.name
local profile = ARG.profile
local expected = ARG.expected
-- first, because it fails when Redis is full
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
redis.call(
  'HSET',
  KEYS[1] .. 'external-agents',
  name,
  string.format('%.0f', now + tonumber(ARG.ttl_ms)) .. ' ' .. ARG.ttl_ms .. ' ' .. ARG.load
)
agent = set_profile(name, agent, profile, AGENT_KIND.EXTERNAL, 'itself')
if not was_online then note_online(name, (known and 'again, ' or '') .. 'outside workers') end
return { 'ok', agent.version }
