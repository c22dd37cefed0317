--[[
limits/lib/comparable_rank: ranks tasks from different queues that wait for the same limit.
]]
--- @import ready_rank from tasks/lib/ready_lists

-- Returns the score by which a task is sorted among the tasks that wait for a limiter; the lowest
-- goes first. Queues with strict priorities use another scale, so their scores are shifted to be
-- comparable with those of other queues.
local function comparable_rank(entry, list, is_strict)
  local STRICT = 2 ^ 45 -- the distance between priorities, see ready_rank of tasks/lib/ready_lists
  local score = tonumber(ready_rank(entry, list, is_strict)) - (is_strict and 2 * STRICT or 0)
  return string.format('%d', score)
end

return { comparable_rank = comparable_rank }
