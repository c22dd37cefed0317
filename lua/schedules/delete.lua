--[[
schedules/delete: deletes a schedule; the tasks that it has enqueued stay.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the schedule; also if its key holds somebody else's data

Returns  1 when it was there, else 0
]]
--- @once
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
local known = redis.call('ZREM', KEYS[1] .. 'schedules', ARG.name)
return math.max(known, redis.call('UNLINK', KEYS[1] .. 'schedule:' .. ARG.name))
