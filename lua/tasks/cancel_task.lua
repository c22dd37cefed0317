--[[
tasks/cancel_task: cancels a task with its descendants, or asks its worker to stop it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID
ARGV[2]  reason    the reason, which is stored in the task's record
ARGV[3]  force     "1" to end the task now, even if it is running or has clean-up steps. Pass "" to
                   cancel it gracefully

Returns  {"cancelled"}          the task has now ended
         {"requested", worker}  the task is running; its worker was notified, and is reminded by
                                each tasks/heartbeat
         {"cleans-up", state}   the task ends after a clean-up run; see tasks/lib/clean_up_run
         {"ended", state}       the task had already ended. If it has failed, its descendants are
                                cancelled all the same
         {"missing"}            there is no such task
         {"foreign"}            its record was not written by coordq

The first four replies end with "more" if the call may not have reached all descendants and
dependents. tasks/promote_due and every claim continue that work.
]]
--- @once
--- @import work_left from lib/work
--- @import cancel_task from tasks/lib/cancel
--- @import flush_changes from tasks/lib/finalize_task
--- @import has_ended, load_record from tasks/lib/record
--- @import tasks/lib/retention as retention

local id = ARG.id
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
local task = load_record(id)
if not task then
  return { redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 and 'foreign' or 'missing' }
end
local answer = { 'ended', task.state }
if not has_ended(task) then
  answer = cancel_task(task, ARG.reason, ARG.force == '1')
elseif task.state == STATE.FAILED then
  retention.cancel_after_end(task)
end
flush_changes()
if work_left() <= 0 then answer[#answer + 1] = 'more' end
return answer
