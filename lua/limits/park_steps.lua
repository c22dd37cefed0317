--[[
limits/park_steps: records that a run has ended while its steps wait for limits.
Call it only on shard 0.

A worker ends the run during a long wait. When the limit has room for one of these steps, the task
becomes ready again.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  fence      the run's fencing token
ARGV[2...] tickets  the IDs of up to 25 waiting steps; see limits/lib/step_limits

Returns  always 1
]]
--- @import limits/lib/step_limits as steps
--- @import flush_changes from tasks/lib/finalize_task

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
for at = ARG_INDEX.tickets, #ARGV do
  steps.park(ARGV[at], ARG.fence)
end
flush_changes()
return 1
