--[[
spawner/list: returns the fleets whose spawners are running.

KEYS[1]  root      prefix of every key of shard 0

Returns  {info, ...} as registered, sorted by name
]]
local found = {}
local names = redis.call('ZRANGE', KEYS[1] .. 'spawners', 0, -1)
table.sort(names)
for _, name in ipairs(names) do
  found[#found + 1] = redis.call('MGET', KEYS[1] .. 'spawner:' .. name)[1] or nil
end
return found
