--[[
consensus/lib/single_server: finds out whether a failover, restart or eviction could undo a write.

Scripts check every time, because a server can gain a replica, or restart with other settings, at
any time.
]]
--- @import BINDING_KEY from lib/epoch
--- @import wrong_store_error from supervisor/lib/election_mode

-- Returns a WRONGSTORE error if the fleet or any program decides in etcd, and otherwise nil.
local function other_store_error()
  local announced = redis.call('HGET', BINDING_KEY, 'announced')
  return wrong_store_error('') or announced and redis.error_reply('WRONGSTORE ' .. announced)
end

-- Returns why this server could lose a write, or nil if it is unreplicated and persistent.
local function why_unsafe()
  local info = ''
  for _, section in ipairs({ 'cluster', 'replication', 'persistence', 'memory' }) do
    local ok, text = pcall(redis.call, 'INFO', section)
    if not ok then return 'it does not allow INFO' end
    info = info .. text
  end
  local function has(line)
    return string.find(info, '\n' .. line .. '\r', 1, true)
  end
  if not has('cluster_enabled:0') then return 'it is part of a Cluster' end
  if not has('role:master') then return 'it is a replica' end
  if not has('connected_slaves:0') then return 'it has a replica' end
  -- A disconnected replica passes the check above, but a Sentinel could still promote it. So also
  -- look for Sentinels, which subscribe to this channel on each server that they monitor.
  local ok, sentinels = pcall(redis.call, 'PUBSUB', 'NUMSUB', '__sentinel__:hello')
  if not ok then return 'it does not allow PUBSUB NUMSUB' end
  if sentinels[2] > 0 then return 'a Sentinel monitors it' end
  if not has('aof_enabled:1') then return 'it runs without `appendonly yes`' end
  if not (has('maxmemory:0') or has('maxmemory_policy:noeviction')) then
    return 'it deletes keys when it is full'
  end
  return nil
end

return { other_store_error = other_store_error, why_unsafe = why_unsafe }
