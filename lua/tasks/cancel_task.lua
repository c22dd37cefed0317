--[[
tasks/cancel_task: cancels a task with its descendants, or asks its worker to stop it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task
ARGV[2]  reason    why, for its record
ARGV[3]  state     "" or the letter of a state: an unfinished task in another one counts as missing
ARGV[4]  force     "1": end it now, even if it runs or has to clean up | ""

Returns  {"cancelled"}          it has ended now
         {"requested", worker}  it is running: its worker was told, and is reminded by each
                                tasks/heartbeat
         {"cleans-up", state}   it ends after another run, see tasks/lib/clean_up_run
         {"ended", state}       it had ended already: nothing was changed
         {"missing"}
         {"foreign"}            its record was not written by coordq
         The first three end with "more" when work may be left, which tasks/promote_due and every
           claim continue.
]]
--- @once
--- @include tasks/lib/finalize_task
local id = ARG.id
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
local task = load_record(id)
if not task then
  return { redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 and 'foreign' or 'missing' }
end
if has_ended(task) then return { 'ended', task.state } end
if ARG.state ~= '' and ARG.state ~= task.state then return { 'missing' } end
local answer = cancel_task(task, ARG.reason, ARG.force == '1')
flush_changes()
if work_left <= 0 then answer[#answer + 1] = 'more' end
return answer
