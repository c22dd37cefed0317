--[[
limits/pause: pauses or resumes a limit, or one of its keys.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  limiter   "<limit>" or "<limit>:<key>"; the limit need not exist
ARGV[2]  ms        the length of the pause. Pass -1 to pause indefinitely, or 0 to resume.

Returns  the remaining pause in milliseconds, or -1 if it is indefinite

No task starts under a paused limit, but running tasks continue. A new pause never shortens an
existing one. Waiting tasks wake when the pause expires. After resuming a whole limit, call
limits/release_waiting to wake the tasks that wait for its individual keys.
]]
--- @once
--- @import now from lib/clock
--- @import write_events from lib/event
--- @import limits/lib/limit_state as limits
--- @import write_counters from tasks/lib/queue

local limiter = ARG.limiter
local ms = tonumber(ARG.ms)
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'pauses')
if ms == 0 then
  limits.resume(limiter)
else
  limits.pause(limiter, ms < 0 and limits.FOREVER or now + ms)
end
write_counters()
write_events()
local until_ms = tonumber(redis.call('ZSCORE', KEYS[1] .. 'pauses', limiter) or 0)
if until_ms >= limits.FOREVER then return -1 end
return math.max(0, until_ms - now)
