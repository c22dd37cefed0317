--[[
jobs/delete_bill: deletes this shard's part of a bill; see jobs/lib/bills.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the name of the bill

Returns  1 if it existed, else 0
]]
--- @import delete_bill from jobs/lib/bills

return delete_bill(ARG.name)
