--[[
jobs/get_bills: reads this shard's parts of up to 10 bills; see jobs/lib/bills.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] names   the names of the bills

Returns  {since_ms, bills}
         since_ms  the time since which the bills of tenants are complete
         bills     for each name, the fields and values of the bill, or {} if there is none
]]
--- @import complete_since_ms from jobs/lib/bills

local bills = {}
for at = ARG_INDEX.names, #ARGV do
  bills[#bills + 1] = redis.call('HGETALL', KEYS[1] .. 'bill:' .. ARGV[at])
end
return { complete_since_ms(), bills }
