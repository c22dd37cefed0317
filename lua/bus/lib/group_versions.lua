--[[
bus/lib/group_versions: reads which versions of the code the workers of a consumer group run.

HASH bus:group-versions:<group> maps each version to a string with three lines:
  1. The group settings that this version wants, see bus/lib/group.
  2. Its listeners, as JSON.
  3. Which settings the listeners set explicitly. Each digit is the position of a setting in line 1.
A subscription, which is a consumer without listeners, has only the first line.

ZSET bus:group-members:<group>|<version> scores each worker by the end of its lease, in
milliseconds. It can also contain these placeholders:
  "-"  stands for workers that have just left and may be restarting
  "="  replaces "-" once another version has started
  "+"  stands for workers that may be late in renewing after an outage

Both keys expire a day after the last call of bus/register_listeners.

coordq/fleet/bus/calls/listener_registry.py builds and parses a version's three lines by position.
]]
--- @import now from lib/clock

local LEFT = '-'
local REPLACED = '='
local LEASE_MS = 30000

local function has_listeners(text)
  return string.find(text, '\n', 1, true) ~= nil
end

local function members_key(group, version)
  return KEYS[1] .. 'bus:group-members:' .. group .. '|' .. version
end

-- Returns the code versions that are registered for a group. Each has `id`, `text` and these flags:
--   live      at least one of the version's workers has an unexpired lease
--   left      all of the version's workers have left the group
--   replaced  another version started after all workers had left
--   kept      the version is live, or its workers may be restarting. A deploy may take minutes,
--             so a version with listeners is kept for TASKS.RESTART_S after its last lease ends
local function read_versions(group)
  local versions = {}
  local all = redis.call('HGETALL', KEYS[1] .. 'bus:group-versions:' .. group)
  for i = 1, #all, 2 do
    local version = { id = all[i], text = all[i + 1], left = true }
    local newest = redis.call('ZREVRANGE', members_key(group, version.id), 0, 1, 'WITHSCORES')
    local restart_ms = has_listeners(version.text) and TASKS.RESTART_S * 1000 or 0
    version.replaced = newest[1] == REPLACED
    for at = 1, #newest, 2 do
      local lease_end = tonumber(newest[at + 1])
      version.kept = version.kept or lease_end + restart_ms > now
      if newest[at] ~= LEFT and newest[at] ~= REPLACED then
        version.live = version.live or lease_end > now
        version.left = false
      end
    end
    versions[#versions + 1] = version
  end
  return versions
end

return {
  LEFT = LEFT,
  REPLACED = REPLACED,
  LEASE_MS = LEASE_MS,
  has_listeners = has_listeners,
  members_key = members_key,
  read_versions = read_versions,
}
