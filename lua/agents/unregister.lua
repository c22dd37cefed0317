--[[
agents/unregister: marks an external agent as offline, or deletes an offline agent.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the agent's name
ARGV[2]  forget    1 to delete the agent, 0 to mark it as offline

Returns  one of:
         {"gone", changed}  success; `changed` is 0 if the agent was already offline and was not
                            deleted, and otherwise 1
         {"hosted", count}  this many workers still host the agent, so nothing was changed
         {"unknown", 0}     there is no such agent
         A deletion fails with the error WRONGSTORE <url> if the consensus store at that URL holds
         an operator's overrides for the agent. Remove the overrides first.
]]
--- @once
--- @import add_leader_event from lib/leader_event
--- @import count_hosts, end_stand_in, load_agent, note_changed from agents/lib/agents
--- @import note_offline, paired_with, remove_pair from agents/lib/agents
--- @import wrong_store_error from supervisor/lib/election_mode

local name = ARG.name
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
if redis.call('HEXISTS', KEYS[1] .. 'agents', name) == 0 then
  local is_in_store = ARG.forget == '1'
    and redis.call('HEXISTS', KEYS[1] .. 'agent-overrides', name) == 1
  return is_in_store and wrong_store_error('') or { 'unknown', 0 }
end
local hosts = count_hosts(name)
if hosts > 0 then return { 'hosted', hosts } end
local agent = ARG.forget == '1' and load_agent(name)
local refused = agent and agent.override ~= '{}' and wrong_store_error('')
if refused then return refused end
local left = redis.call('HDEL', KEYS[1] .. 'external-agents', name)
if left == 1 then note_offline(name, 'it was unregistered') end
if ARG.forget == '0' then return { 'gone', left } end
for _, worker in ipairs(paired_with(KEYS[1] .. 'agent-workers', name)) do
  remove_pair(worker, name)
end
redis.call('HDEL', KEYS[1] .. 'agents', name)
redis.call('HDEL', KEYS[1] .. 'offline-agents', name)
redis.call('HDEL', KEYS[1] .. 'agent-totals', name)
redis.call('ZREM', KEYS[1] .. 'agent-totals:updated', name)
end_stand_in(name, 'it is forgotten')
local stand_ins = redis.call('HGETALL', KEYS[1] .. 'stand-ins')
for i = 1, #stand_ins, 2 do
  if string.match(stand_ins[i + 1], '^[^ ]*') == name then
    end_stand_in(stand_ins[i], 'that agent is forgotten')
  end
end
note_changed(name)
add_leader_event('0', 'agent-left', name, 'it is forgotten')
return { 'gone', 1 }
