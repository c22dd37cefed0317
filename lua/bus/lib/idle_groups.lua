--[[
bus/lib/idle_groups: finds the groups that a consumer does not need to read, with few commands.

A group is idle if it exists, reads no events, and has neither unread messages nor messages in
flight. Most of a worker's groups are idle in most calls. EXISTS counts the keys of many groups at
once, so a binary search finds the few other groups.
]]
--- @import spend_work from lib/work

-- Returns whether a group exists and reads no events, given its value in HASH bus:groups.
local function exists_without_events(stored_settings)
  return string.find(stored_settings or '', '^%d+ %d+ %d %d %d+ 0') ~= nil
end

-- Returns a set of idle groups among `names`, a list of at most a few hundred. The set may lack an
-- idle group, because the search stops wherever reading the groups is about as cheap. The search
-- is not needed if only the group called `likely` has work.
local function find_idle_groups(names, likely)
  local GROUPS_MIN = 3
  local idle = {}
  if #names < GROUPS_MIN then return idle end
  local stored_settings = redis.call('HMGET', KEYS[1] .. 'bus:groups', unpack(names))
  local unread_prefix, in_flight_prefix =
    KEYS[1] .. 'bus:unread-index:', KEYS[1] .. 'bus:in-flight:'
  local keys = {}
  local likely_at
  for i = 1, #names do
    local name = names[i]
    keys[2 * i - 1], keys[2 * i] = unread_prefix .. name, in_flight_prefix .. name
    if name == likely then likely_at = i end
  end

  local function count_keys(first, last)
    spend_work(1 + (last - first) / 8)
    return redis.call('EXISTS', unpack(keys, 2 * first - 1, 2 * last))
  end

  -- `existing` is the number of keys that the groups from `first` to `last` have.
  local function search(first, last, existing)
    if existing == 0 then
      for i = first, last do
        if exists_without_events(stored_settings[i]) then idle[names[i]] = true end
      end
    elseif existing <= last - first then
      local middle = math.floor((first + last) / 2)
      local in_first_half = count_keys(first, middle)
      search(first, middle, in_first_half)
      search(middle + 1, last, existing - in_first_half)
    end
  end

  local existing = count_keys(1, #names)
  if existing > 0 and likely_at and count_keys(likely_at, likely_at) == existing then
    search(1, #names, 0)
    idle[likely] = nil
  else
    search(1, #names, existing)
  end
  return idle
end

return { find_idle_groups = find_idle_groups }
