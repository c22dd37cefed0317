--[[
durability/lib/replicas: reads the replication offsets of this server's replicas from INFO.

An offset is a position in the stream of writes that a primary sends to its replicas. Offsets can be
compared only while the replication id stays the same.
]]
-- Returns the text of INFO replication, or nil if the server hides it.
local function replication_info()
  local is_allowed, info = pcall(redis.call, 'INFO', 'replication')
  if not is_allowed or not string.find(info, 'master_replid:', 1, true) then return nil end
  return info
end

-- Returns the letters and digits after a label such as 'role:'. A plain search is much faster than
-- a pattern.
local function info_value(info, label)
  local _, label_end = string.find(info, label, 1, true)
  return label_end and string.match(info, '^%w+', label_end + 1)
end

-- Returns how many replicas have acknowledged all writes up to an offset.
local function count_replicas(info, offset)
  local count = 0
  local position = 1
  while true do
    local _, label_end = string.find(info, 'state=online,offset=', position, true)
    if not label_end then return count end
    position = label_end + 1
    if tonumber(string.match(info, '^%d+', position)) >= offset then count = count + 1 end
  end
end
