--[[
bus/lib/unread_groups: finds the groups that have not read an entry of a stream yet.
]]
-- Also returns the other groups that hold entries of it.
local function unread_groups(key, id)
  local unread, holding, is_before, ms, number = {}, {}, {}, string.match(id, '^(%d+)-(%d+)$')
  local groups, place_of = redis.call('XINFO', 'GROUPS', key), {}
  for i = 1, #(groups[1] or {}), 2 do
    place_of[groups[1][i]] = i + 1
  end
  for _, fields in ipairs(groups) do
    local last = fields[place_of['last-delivered-id']]
    if is_before[last] == nil then
      local last_ms, last_number = string.match(last, '^(%d+)-(%d+)$')
      is_before[last] = tonumber(last_ms) < tonumber(ms)
        or last_ms == ms and tonumber(last_number) < tonumber(number)
    end
    local list = is_before[last] and unread or fields[place_of.pending] > 0 and holding
    if list then list[#list + 1] = fields[place_of.name] end
  end
  return unread, holding
end
