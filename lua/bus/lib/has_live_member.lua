--[[
bus/lib/has_live_member: tells whether a live process still uses a consumer group.

It checks the memberships that processes renew periodically (see bus/lib/group_versions). The
group's list of consumers is less reliable: a consumer adds its name only once, and a failover may
lose that write.
]]
--- @import read_versions from bus/lib/group_versions

local function has_live_member(group)
  for _, version in ipairs(read_versions(group)) do
    if version.live then return true end
  end
  return false
end

return { has_live_member = has_live_member }
