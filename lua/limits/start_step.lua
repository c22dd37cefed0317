--[[
limits/start_step: checks a step's limits, and either lets the step start or queues it.
Call it only on shard 0.

A worker calls this script before each attempt of a step that has limits.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  request   a JSON object with these fields (limits/lib/step_limits explains the terms):
         ticket        the ID under which the step waits
         permit        the ID of this attempt's permit
         fence         the run's fencing token, or 0 for a listener
         process       the worker process that asks
         key, cost     the step's key and its declared cost
         queue         the task's queue, or "" for a listener
         priority      the task's priority, as a digit
         holders       the task and enclosing steps that keep permits while this step waits; see
                       limits/lib/step_deadlock
         needs         a list with one object for each limit

         Each object in `needs` has these fields:
         limiter       "<limit>" or "<limit>:<key>"
         units         the quota units to take; false if the task has reserved them
         needs_permit  false if the step shares the permit of its task or an enclosing step
         is_of_holder  whether this limiter has admitted the task or an enclosing step
         is_reserved   whether the task has reserved its own cost from this limiter

Returns  one of:
         {"granted", alone}                The step may start. `alone` is 1 if it has the only
                                           permit of a limit.
         {"wait", limiter, wait_ms, stay}  The step must wait. `wait_ms` is an estimate, and may be
                                           0. `stay` is 1 if the worker should not end the run
                                           during the wait.
         The remaining replies mean that the step can never start:
         {"too-large", limiter, quota}     Its cost exceeds the whole quota.
         {"only-for-tasks", limiter}       The limit is ordered, or its policy cancels tasks.
         {"reserved", limiter}             Its task has already reserved a cost from the same
                                           gradually refilling quota.
         {"deadlock", limiter}             The holders of the permits are waiting for this step.

Repeating a granted request returns "granted" again, and charges nothing.
]]
--- @import limits/lib/limit_state as limits
--- @import limits/lib/step_limits as steps
--- @import flush_changes from tasks/lib/finalize_task
--- @import promote from tasks/lib/promote
--- @import add_markers from tasks/lib/ready_lists

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
local request = cjson.decode(ARG.request)
local reply = steps.start(request)
if limits.next_wake_ms then
  promote() -- Fire the due timers, which wake the next waiting steps.
  -- Wake an idle worker, so that it learns the next due time.
  if request.queue ~= '' then add_markers(request.queue, '*', 1) end
end
flush_changes()
return reply
