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
-- idle group, because the search stops wherever reading the groups is about as cheap.
local function find_idle_groups(names)
  local GROUPS_MIN = 3
  local idle = {}
  if #names < GROUPS_MIN then return idle end
  local stored_settings = redis.call('HMGET', KEYS[1] .. 'bus:groups', unpack(names))
  local keys = {}
  for i, name in ipairs(names) do
    keys[2 * i - 1] = KEYS[1] .. 'bus:unread-index:' .. name
    keys[2 * i] = KEYS[1] .. 'bus:in-flight:' .. name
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

  search(1, #names, count_keys(1, #names))
  return idle
end

return { exists_without_events = exists_without_events, find_idle_groups = find_idle_groups }
