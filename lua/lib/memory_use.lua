--[[
lib/memory_use: reports how close Redis is to maxmemory.
]]
--- @import read_info from lib/server_info

-- Returns the bytes that count towards maxmemory, and maxmemory. Both are 0 if the server has no
-- limit, or does not report it.
local function read_memory_use()
  local info = read_info('memory')
  local function field(name)
    return tonumber(string.match(info, '\n' .. name .. ':(%d+)') or 0)
  end
  local maxmemory = field('maxmemory')
  if maxmemory == 0 then return 0, 0 end
  return field('used_memory') - field('mem_not_counted_for_evict'), maxmemory
end

-- Returns by how many bytes Redis's memory use exceeds `percent` of maxmemory, or 0 if it does not.
local function bytes_above(percent)
  local used, maxmemory = read_memory_use()
  return math.max(0, used - maxmemory * percent / 100)
end

local function is_nearly_full()
  return bytes_above(FILL_LEVEL.NEARLY_FULL) > 0
end

return {
  read_memory_use = read_memory_use,
  bytes_above = bytes_above,
  is_nearly_full = is_nearly_full,
}
