--[[
memory/tier_status: returns the fleet's cold store, and how full the warm tier is.
Call it only on shard 0.

KEYS[1]  root        prefix of every key of the shard

Returns  {identity, shown, now_ms, used, warm, bytes, used_bytes, limit_bytes}
         identity    the store's identity, or 'redis' if there is no cold store; '' until the first
                     entry becomes cold
         shown       the store's URL without credentials
         used        1 if the fleet has stored anything in the agents' memory, otherwise 0
         warm        the number of warm entries
         bytes       the size of the hot and warm entries
         used_bytes  the estimated size of the agents' memory in Redis; 0 without maxmemory
         limit_bytes  the size that it may reach; 0 without maxmemory

memory/lib/memory explains the tiers.
]]
--- @import now from lib/clock
--- @import memory/lib/memory as memory

local root = memory.root
local used = redis.call('EXISTS', root .. 'known', root .. 'forgotten', root .. 'store')
if used == 0 then return { '', '', now, 0, 0, 0, 0, 0 } end
local identity, shown = unpack(redis.call('HMGET', root .. 'store', 'identity', 'shown'))
local warm = redis.call('ZCARD', root .. 'warm')
local bytes = memory.total('bytes')
return { identity or '', shown or '', now, 1, warm, bytes, memory.used(), memory.limit() }
