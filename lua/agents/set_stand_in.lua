--[[
agents/set_stand_in: sets or removes who stands in for an agent until it is back; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the agent that is replaced
ARGV[2]  by        the agent that stands in; "" ends it
ARGV[3]  who       who decides: one word

Returns  ok         also when it was so before
         unknown    the first is not known
         nobody     the second is not known
         circle     the first already stands in for the second, perhaps through others
]]
--- @once
--- @include agents/lib/agents
local name = ARG.name
local by = ARG.by
local who = ARG.who
-- A full Redis allows this first write, and then all others: an operator must be able to act when
-- Redis is full.
redis.call('PERSIST', KEYS[1] .. 'lease')
if redis.call('HEXISTS', KEYS[1] .. 'agents', name) == 0 then return 'unknown' end
if by == '' then
  end_stand_in(name, who .. ' ended it')
  return 'ok'
end
if redis.call('HEXISTS', KEYS[1] .. 'agents', by) == 0 then return 'nobody' end
return set_stand_in(name, by, who)
