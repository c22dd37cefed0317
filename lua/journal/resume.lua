--[[
journal/resume: lets a held task go on with code that does not fit its journal.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task
ARGV[2]  version   the version on which the caller has decided
ARGV[3]  entry     the entry "pass-over", which tells later runs what they may leave out
ARGV[4]  by        who has decided, for the event

Returns  1  now or by an earlier call
         0  it is not held, has another version, or is running: nothing was changed

The task keeps its attempts, its open waits and its timers. See tasks/lib/hold.
]]
--- @once
--- @include journal/lib/entries
--- @include tasks/lib/finalize_task
local task = load_record(ARG.id)
if not task or task.version ~= tonumber(ARG.version) then return 0 end
-- While a worker tries the task, only that run may write to the journal.
if not has_flag(task, FLAG.HELD) or task.state == STATE.RUNNING then return 0 end

-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'journal:' .. task.id)
append_entries(task.id, { ARG.entry }, 1)
add_flag(task, FLAG.HAS_JOURNAL)
add_event(task.id, 'passed-over', task, ARG.by)
local hold = get_hold()
hold.leave(task)
forget_put_backs(task)
hold.end_delay(task)
flush_changes()
return 1
