--[[
limits/poll_steps: returns a process's waiting steps whose limits now have room.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  process   the worker process, as given to limits/start_step

Returns  {ticket, ...}  the IDs of up to 100 steps, each returned once. These steps should call
                        limits/start_step again

If the reply is lost, the steps ask again later on their own. The script also fires due timers.
Claims normally do that, but a worker makes no claims while all its slots hold waiting steps.
]]
--- @import now from lib/clock
--- @import flush_changes from tasks/lib/finalize_task
--- @import promote from tasks/lib/promote

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
if redis.call('ZCOUNT', KEYS[1] .. 'due', '-inf', now) > 0 then
  promote()
  flush_changes()
end
return redis.call('SPOP', KEYS[1] .. 'step-invitations:' .. ARG.process, 100)
