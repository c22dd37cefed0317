--[[
durability/lib/require_replica: rejects new work in the mode "replicas" if none is connected.

Without this check, the call would store its task or message and then raise NotReplicated. A caller
that tried again would create a duplicate. This library instead replies NOREPLICAS before anything
is stored. The engine treats that reply as an outage, and waits for the replicas.
]]
--- @include lib/layout
local function is_replica_missing()
  if not shard_settings or shard_settings[2] ~= 'replicas' then return false end
  local is_allowed, info = pcall(redis.call, 'INFO', 'replication')
  return is_allowed and not string.find(info, 'state=online', 1, true)
end

if is_replica_missing() then
  return redis.error_reply('NOREPLICAS no replica is connected; see `coordq durability`.')
end
