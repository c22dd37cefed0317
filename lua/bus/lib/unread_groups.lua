--[[
bus/lib/unread_groups: finds the groups that have not read an entry of a stream yet.
]]
--- @import is_before from bus/lib/entry_order

-- Returns two lists: the groups that have not read the entry, and the groups that have read it and
-- have any pending entries.
local function unread_groups(key, id)
  local unread, holding = {}, {}
  -- Caches the comparison for each last-delivered ID, since many groups have the same ID.
  local is_behind = {}
  local groups = redis.call('XINFO', 'GROUPS', key)
  local place_of = {}
  for i = 1, #(groups[1] or {}), 2 do
    place_of[groups[1][i]] = i + 1
  end
  for _, fields in ipairs(groups) do
    local last = fields[place_of['last-delivered-id']]
    if is_behind[last] == nil then is_behind[last] = is_before(last, id) end
    local name = fields[place_of.name]
    if is_behind[last] then
      unread[#unread + 1] = name
    elseif fields[place_of.pending] > 0 then
      holding[#holding + 1] = name
    end
  end
  return unread, holding
end

return { unread_groups = unread_groups }
