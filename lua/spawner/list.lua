--[[
spawner/list: returns the fleets whose spawners are running.

KEYS[1]  root      prefix of every key of shard 0

Returns  a list of each spawner's JSON status (see spawner/register), sorted by fleet name
]]
local infos = {}
local names = redis.call('ZRANGE', KEYS[1] .. 'spawners', 0, -1)
table.sort(names)
for _, name in ipairs(names) do
  -- Unlike GET, MGET treats a key of the wrong type as missing instead of failing.
  local info = redis.call('MGET', KEYS[1] .. 'spawner:' .. name)[1]
  if info then infos[#infos + 1] = info end
end
return infos
