--[[
spawner/unregister: removes a fleet spawner that has ended, and frees the fleet's name.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  name      the fleet's name
ARGV[2]  instance  the instance ID that the spawner registered

Returns  1 if the spawner was removed, or 0 if the name was not registered to this instance
]]
local key = KEYS[1] .. 'spawner:' .. ARG.name
local current = redis.call('GET', key)
if not current or not string.find(current, '"' .. ARG.instance .. '"', 1, true) then return 0 end
redis.call('DEL', key, KEYS[1] .. 'inbox:fleet.' .. ARG.name)
return redis.call('ZREM', KEYS[1] .. 'spawners', ARG.name)
