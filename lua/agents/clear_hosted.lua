--[[
agents/clear_hosted: records that a worker no longer hosts any agents.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker's name
ARGV[2]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, {name, ...}}. The list names the agents that went offline because no other worker
         hosts them. These agents stay registered.
]]
--- @import work_left from lib/work
--- @import paired_with, remove_host from agents/lib/agents

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
-- Each call removes the entries that it reads, so the next call simply starts from the beginning.
-- The cursor holds no position; any non-empty value means "call again".
local offline = {}
for _, name in ipairs(paired_with(KEYS[1] .. 'worker-agents', ARG.worker, 100)) do
  if work_left() <= 0 then return { ARG.cursor .. '+', offline } end
  if remove_host(ARG.worker, name) then offline[#offline + 1] = name end
end
return { '', offline }
