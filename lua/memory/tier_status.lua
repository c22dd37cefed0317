--[[
memory/tier_status: returns which cold store the fleet uses, and how full the warm tier is; shard 0 only.

KEYS[1]  root        prefix of every key of the shard

Returns  {identity, shown, now_ms, used, warm, dropped}
         identity    of the store; 'redis' without one; '' until the first entry becomes cold
         used        0 if the fleet has no memory
         dropped     cold entries that were deleted for want of a store
]]
--- @include lib/clock
local root = KEYS[1] .. 'memory:'
local used = redis.call('EXISTS', root .. 'known', root .. 'forgotten', root .. 'store')
if used == 0 then return { '', '', now, 0, 0, 0 } end
local store = redis.call('HMGET', root .. 'store', 'identity', 'shown')
local dropped = tonumber(redis.call('HGET', root .. 'totals', 'dropped') or 0) or 0
local warm = redis.call('ZCARD', root .. 'warm')
return { store[1] or '', store[2] or '', now, 1, warm, dropped }
