--[[
durability/lib/replicas: reads the replication offsets of this server's replicas from INFO.

An offset is a position in the stream of writes that a primary sends to its replicas. Offsets can be
compared only while the replication id stays the same.
]]
--- @import try from lib/optional_commands

-- Returns the text of INFO replication, or nil if the server hides it.
local function replication_info()
  local info = try('INFO', 'replication')
  if not info or not string.find(info, 'master_replid:', 1, true) then return nil end
  return info
end

-- Returns the letters and digits after a label such as 'role:'. A plain search is much faster than
-- a pattern.
local function info_value(info, label)
  local _, label_end = string.find(info, label, 1, true)
  return label_end and string.match(info, '^%w+', label_end + 1)
end

-- Returns the addresses of the replicas that have acknowledged all writes up to an offset. An
-- address looks like "ip=10.0.0.2,port=6379,". Behind a proxy, several replicas may share one.
local function replicas_at(info, offset)
  local addresses = {}
  for address, reached in string.gmatch(info, '\nslave%d+:(%S-)state=online,offset=(%d+)') do
    if tonumber(reached) >= offset then addresses[#addresses + 1] = address end
  end
  return addresses
end

return { replication_info = replication_info, info_value = info_value, replicas_at = replicas_at }
