--[[
demand/get_limit_room: returns the remaining capacity of the given limiters.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] limiters  the limiter names, see limits/lib/limit_state

Returns  one row {is_paused, free_permits, free_starts, quota, spent} per limiter, in order. If the
         work budget (lib/work) runs out, the list is cut short, and the caller must ask again for
         the remaining limiters.
         is_paused     1 if the limiter is paused or was never set, otherwise 0
         free_permits  how many more tasks may run at once, or -1 if there is no concurrency limit
         free_starts   how many tasks the rate limit allows now (at most 1,000), or -1 if there is
                       no rate limit
         quota         the amount that may be spent per period, as a string, or "0" if there is no
                       quota
         spent         the amount already spent, as a string
]]
--- @import spend_work, work_left from lib/work
--- @import limits/lib/limit_state as limits
--- @import limits/lib/quota as quota

local STARTS_MAX = 1000
local NO_LIMIT = { concurrency = 0, rate = 0, quota = 0 }

local function free_permits(limiter, limit)
  if limit.concurrency == 0 then return -1 end
  -- With a policy other than QUEUE, a full limiter cancels a task instead of making the new task
  -- wait. That only happens once a worker claims the new task. Report at least one free permit, so
  -- that the task counts as needing a worker.
  local at_least = limit.policy == LIMIT_POLICY.QUEUE and 0 or 1
  return math.max(at_least, limit.concurrency - limits.count_held(limiter))
end

local function free_starts(limiter, limit)
  if limit.rate == 0 then return -1 end
  if limit.window then spend_work(math.min(limit.rate, STARTS_MAX) / 5) end
  return (limits.free_starts(limiter, limit, STARTS_MAX))
end

local reply = {}
for _, limiter in ipairs(ARGV) do
  local limit = limits.get(limiter) or NO_LIMIT
  reply[#reply + 1] = {
    limits.closed_until(limiter) and 1 or 0,
    free_permits(limiter, limit),
    free_starts(limiter, limit),
    tostring(limit.quota),
    tostring(limit.quota > 0 and quota.spent(limiter, limit) or 0),
  }
  spend_work(6)
  if work_left() <= 0 then break end
end
return reply
