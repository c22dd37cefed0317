--[[
bus/lib/pending_entry: looks up an entry that was delivered to a group and is not acknowledged.
]]
-- Returns the consumer that holds the entry, and how often it was delivered. Returns nil if the
-- entry is not pending, or if the stream or the group is gone.
local function find_holder(key, group, id)
  local pending = redis.pcall('XPENDING', key, group, id, id, 1)[1]
  if not pending then return nil end
  local _, holder, _, deliveries = unpack(pending)
  return holder, deliveries
end

return { find_holder = find_holder }
