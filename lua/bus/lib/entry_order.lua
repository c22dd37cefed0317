--[[
bus/lib/entry_order: compares the IDs of stream entries, which have the form "<ms>-<number>".
]]
-- Returns whether `id` comes before `other`. A malformed `id` comes before every timestamped ID.
local function is_before(id, other)
  local ms, number = string.match(id, '^(%d+)-(%d+)$')
  local other_ms, other_number = string.match(other, '^(%d+)-(%d+)$')
  if ms == other_ms then return tonumber(number) < tonumber(other_number) end
  return (tonumber(ms) or 0) < tonumber(other_ms)
end

return { is_before = is_before }
