--[[
agents/set_stand_in: sets or removes the stand-in for an absent agent.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the agent that is replaced
ARGV[2]  by        the stand-in agent, or "" to remove the stand-in
ARGV[3]  who       the author of the change, without spaces

Returns  ok         success, even if nothing changed
         unknown    agent `name` is not registered
         nobody     agent `by` is not registered
         circle     `name` already stands in for `by`, directly or indirectly
]]
--- @once
--- @import end_stand_in, set_stand_in from agents/lib/agents

local name = ARG.name
local by = ARG.by
local who = ARG.who
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
if redis.call('HEXISTS', KEYS[1] .. 'agents', name) == 0 then return 'unknown' end
if by == '' then
  end_stand_in(name, who .. ' ended it')
  return 'ok'
end
if redis.call('HEXISTS', KEYS[1] .. 'agents', by) == 0 then return 'nobody' end
return set_stand_in(name, by, who)
