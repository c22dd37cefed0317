--[[
jobs/delete_bills: deletes this shard's parts of some bills; see jobs/lib/bills.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  tenant    delete only the bills of this tenant; "" for any
ARGV[2...] names   the names of the bills

Returns  the number of deleted bills
]]
--- @import delete_bill from jobs/lib/bills

local deleted = 0
for at = ARG_INDEX.names, #ARGV do
  local name = ARGV[at]
  -- An expired bill has no field `tenant`, and may still be listed.
  local tenant = redis.call('HGET', KEYS[1] .. 'bill:' .. name, 'tenant') or ARG.tenant
  if ARG.tenant == '' or tenant == ARG.tenant then deleted = deleted + delete_bill(name) end
end
return deleted
