--[[
durability/lib/require_replica: rejects new work in the mode "replicas" if none is connected.

Without this check, the call would store its task or message and then raise NotReplicated. A caller
that tried again would create a duplicate. This module instead replies NOREPLICAS before anything
is stored. The engine treats that reply as an outage, and waits for the replicas.
]]
--- @import layout_error from lib/layout

-- Returns an error reply, or nil. The number of shards is checked first.
local function replica_error()
  local refusal, durability = layout_error()
  if durability ~= 'replicas' then return refusal end
  local is_allowed, info = pcall(redis.call, 'INFO', 'replication')
  if not is_allowed or string.find(info, 'state=online', 1, true) then return nil end
  return redis.error_reply('NOREPLICAS no replica is connected; see `coordq durability`.')
end

return { replica_error = replica_error }
