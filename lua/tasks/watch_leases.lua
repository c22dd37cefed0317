--[[
tasks/watch_leases: tells the leader when to reclaim, and records that Redis is up.

Call it every second or two, since a longer pause is taken for an outage; see lib/outage.

KEYS[1]  root      prefix of every key of the shard

Returns  the time until the next lease expires, which is 0 or negative if one has expired, or nil if
         there is no lease
]]
--- @import watch_for_outage from lib/outage
--- @import next_expiry_ms from tasks/lib/next_expiry

watch_for_outage()
return next_expiry_ms()
