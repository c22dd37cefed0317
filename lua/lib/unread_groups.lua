--[[
lib/unread_groups: finds the groups that have not read an entry of a stream yet.
]]
local function unread_groups(key, id)
  local unread, ms, number = {}, string.match(id, '^(%d+)-(%d+)$')
  for _, fields in ipairs(redis.call('XINFO', 'GROUPS', key)) do
    local group = {}
    for i = 1, #fields, 2 do group[fields[i]] = fields[i + 1] end
    local last_ms, last_number = string.match(group['last-delivered-id'], '^(%d+)-(%d+)$')
    if tonumber(last_ms) < tonumber(ms) or last_ms == ms and tonumber(last_number) < tonumber(number) then
      unread[#unread + 1] = group.name
    end
  end
  return unread
end
