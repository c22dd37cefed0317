--[[
tasks/watch_leases: tells the leader when to reclaim, and records that Redis is up.

Call it every second or two, since a longer pause is taken for an outage; see lib/outage.

KEYS[1]  root      prefix of every key of the shard

Returns  the time until the next lease expires, which is 0 or negative if one has expired, or nil if
         there is no lease
]]
--- @include lib/clock
--- @include lib/outage
--- @include tasks/lib/next_expiry
-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.call('PERSIST', KEYS[1] .. 'outage')
detect_outage()
redis.call('HSET', KEYS[1] .. 'outage', 'watched', now_text)
return next_expiry_ms()
