--[[
limits/get_waiting_steps: returns up to five of a task's steps that are waiting for a limit.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID, from any shard

Returns  one row per step: {key, position, ...}. `key` identifies the step within its task, and
         `position` is the number of steps ahead of it. The remaining values describe the limiter,
         like a row of limits/get.
]]
--- @import limits/lib/limit_state as limits
--- @import limits/lib/step_limits as steps

local fields = redis.call('HRANDFIELD', KEYS[1] .. 'waiting-steps:' .. ARG.id, 5, 'WITHVALUES')
local reply = {}
for at = 1, #fields, 2 do
  local limiter, position = steps.find_waiting(fields[at])
  if limiter then
    reply[#reply + 1] = { fields[at + 1], position, unpack(limits.describe(limiter)) }
  end
end
return reply
