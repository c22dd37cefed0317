--[[
plans/note_origins: records which tenant and job have added items, so that an erase finds them.

HASH plan-origins:<name> maps an item to "<edit> <tenant> <job>". <edit> is the edit that added the
item, and tells it from a later item with the same ID. A trim drops the entries of removed items.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2...] origins  up to 500 pairs of an item and its value

Returns  always 1
]]
local key = KEYS[1] .. 'plan:' .. ARG.name
if redis.call('EXISTS', key) == 0 then return 1 end
-- This no-op write lets the script run even when Redis is out of memory, which plans/exchange then
-- reports. Redis rejects a script only if its first write needs memory.
redis.call('PERSIST', key)
redis.call('HSET', KEYS[1] .. 'plan-origins:' .. ARG.name, unpack(ARGV, ARG_INDEX.origins))
return 1
