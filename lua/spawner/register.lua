--[[
spawner/register: registers a running fleet spawner, which reserves the fleet's name.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  name      the fleet's name
ARGV[2]  instance  the spawner's unique ID, which must also appear in `info`
ARGV[3]  former    the ID of a dead spawner whose registration may be replaced, or ""
ARGV[4]  ttl_ms    how long the registration lasts unless it is renewed
ARGV[5]  info      the spawner's status as JSON

Returns  "" on success, otherwise the info of the spawner that holds the name
]]
--- @import now from lib/clock

local key = KEYS[1] .. 'spawner:' .. ARG.name
-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('ZREMRANGEBYSCORE', KEYS[1] .. 'spawners', '-inf', now - tonumber(ARG.ttl_ms))
local current = redis.call('GET', key)

-- Returns whether the current registration belongs to the spawner with this instance ID. It
-- searches the stored JSON instead of decoding it.
local function belongs_to(instance)
  return instance ~= '' and string.find(current, '"' .. instance .. '"', 1, true)
end
if current and not belongs_to(ARG.instance) and not belongs_to(ARG.former) then return current end
redis.call('SET', key, ARG.info, 'PX', ARG.ttl_ms)
redis.call('ZADD', KEYS[1] .. 'spawners', now, ARG.name)
return ''
