--[[
agents/clear_hosted: removes all agents of a worker; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    its name
ARGV[2]  cursor    "" to begin, then what the last call returned; "" again at the end

Returns  {cursor, {name, ...}} of the agents that no other worker hosts; they stay known, and are
         offline
]]
--- @include agents/lib/agents
-- A full Redis allows this first write, and then all others: who is gone must be known when Redis
-- is full.
redis.call('PERSIST', KEYS[1] .. 'lease')
local offline = {} -- removed pairs are gone, so the cursor only has to be other than ""
for _, name in ipairs(paired_with(KEYS[1] .. 'worker-agents', ARG.worker, 100)) do
  if work_left <= 0 then return { ARG.cursor .. '+', offline } end
  if remove_host(ARG.worker, name) then offline[#offline + 1] = name end
end
return { '', offline }
