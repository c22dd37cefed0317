--[[
bus/renew_listeners: renews a worker's membership in many consumer groups at once.

This is the fast path for groups whose workers all run the same version of the code.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker's name
ARGV[2...] groups  two values for each group: its name, and the code version that the worker passed
                   to bus/register_listeners

Returns  the names of the groups that could not be renewed here. The worker must renew these with
         the slower bus/register_listeners.
]]
--- @import now from lib/clock
--- @import LEASE_MS, members_key from bus/lib/group_versions

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
local others = {}
local moment = string.format('%.0f', now + LEASE_MS)
for at = ARG_INDEX.groups, #ARGV, 2 do
  local group, version = ARGV[at], ARGV[at + 1]
  if
    redis.call('HLEN', KEYS[1] .. 'bus:group-versions:' .. group) ~= 1
    or redis.call('ZADD', members_key(group, version), 'XX', 'CH', moment, ARG.worker) == 0
  then
    others[#others + 1] = group
  end
end
return others
