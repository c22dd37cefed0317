--[[
bus/lib/is_retired: tells whether the listener of a group was removed; see bus/retire_group.
]]
--- @import now from lib/clock
--- @import has_live_member from bus/lib/has_live_member

local function is_retired(group)
  local until_ms = tonumber(redis.call('HGET', KEYS[1] .. 'bus:g:' .. group, 'retired_until'))
  return until_ms ~= nil and until_ms > now and not has_live_member(group)
end

return { is_retired = is_retired }
