--[[
limits/lib/comparable_rank: ranks the tasks that wait for a limit, which may be of several queues.
]]
--- @include tasks/lib/ready_lists
-- Returns the rank of an entry as in its ready list, but comparable between queues.
local function comparable_rank(entry, list, is_strict)
  local STRICT = 2 ^ 45 -- the distance between priorities, see ready_rank of tasks/lib/ready_lists
  local score = tonumber(ready_rank(entry, list, is_strict)) - (is_strict and 2 * STRICT or 0)
  return string.format('%.0f', score)
end
