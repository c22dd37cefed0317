--[[
tasks/lib/routes: tells workers which roles and capabilities the ready tasks require.

ZSET routes has a member "<queue> <task name>@<requirement>" for each such combination that has a
ready list. Workers read it to learn which ready lists they can claim from; see
tasks/lib/ready_lists. tasks/cleanup removes old members without a ready list.

STRING routes-version grows with each change of the ZSET. A member's score is the version that added
it, so a worker reads only the members that are new to it.
]]
--- @import now from lib/clock

-- Raises the version and returns it. It is about the time in microseconds, so that a failover that
-- loses writes does not lead to a version being used twice.
local function next_routes_version()
  local last = tonumber(redis.call('GET', KEYS[1] .. 'routes-version')) or 0
  local version = string.format('%.0f', math.max(last + 1, 1000 * now))
  redis.call('SET', KEYS[1] .. 'routes-version', version)
  return version
end

return { next_routes_version = next_routes_version }
