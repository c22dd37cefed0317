--[[
agents/set_hosted: replaces the list of agents that a worker hosts.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the name of the worker, which must already have sent a heartbeat
ARGV[2...] agents  two values for each agent:
         name      the agent's name
         profile   the agent's profile, as single-line JSON
last     cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, {count}}, where `count` is the number of new or changed agents. It is -1 if the
         registry is full, in which case nothing was changed.

When two workers describe an agent differently, the last call wins: this happens while a new
version of the agent is rolled out.
]]
--- @import spend_work, work_left from lib/work
--- @import has_room_for, is_online, load_agent, note_online, paired_with from agents/lib/agents
--- @import remove_host, set_profile from agents/lib/agents

local from = tonumber(table.remove(ARGV))
local worker = ARG.worker
local names = {}
local is_hosted = {}
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
for i = ARG_INDEX.agents, #ARGV, 2 do
  names[#names + 1] = ARGV[i]
  is_hosted[ARGV[i]] = true
end
if not from and not has_room_for(names) then return { '', { -1 } } end
local changed = 0
for i = from or ARG_INDEX.agents, #ARGV, 2 do
  if work_left() <= 0 then return { tostring(i), { changed } } end
  local name, profile = ARGV[i], ARGV[i + 1]
  spend_work(15 + #profile / WORK.BYTES_PER_UNIT)
  local known = redis.call('HEXISTS', KEYS[1] .. 'agents', name)
  local was_online = is_online(name)
  local _, is_changed =
    set_profile(name, load_agent(name), profile, AGENT_KIND.HOSTED, 'worker ' .. worker)
  if is_changed then changed = changed + 1 end
  redis.call('HDEL', KEYS[1] .. 'external-agents', name)
  redis.call('ZADD', KEYS[1] .. 'agent-workers', 0, name .. ' ' .. worker)
  redis.call('ZADD', KEYS[1] .. 'worker-agents', 0, worker .. ' ' .. name)
  if not was_online then
    note_online(name, (known == 1 and 'again, ' or '') .. 'by worker ' .. worker)
  end
end
for _, name in ipairs(paired_with(KEYS[1] .. 'worker-agents', worker)) do
  if work_left() <= 0 then return { tostring(#ARGV + 1), { changed } } end
  if not is_hosted[name] then remove_host(worker, name) end
end
return { '', { changed } }
