--[[
journal/resume: resumes a held task, even though the code does not match its journal.

A task is held when its handler's calls no longer match its journal, usually after a deploy. `coordq
resume` uses this script to let the task continue with the new code.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID
ARGV[2]  version   the task's expected version
ARGV[3]  entry     the "pass-over" entry to append to the journal. It lists the recorded calls that
                   later runs may skip.
ARGV[4]  by        who resumed the task, which is recorded in the event

Returns  1  the task was resumed, now or by an earlier call
         0  the task is not held, has another version, or is running: nothing was changed

The task keeps its attempts, its open waits and its timers. See tasks/lib/hold.
]]
--- @once
--- @import add_event from lib/event
--- @import append_entries from journal/lib/entries
--- @import flush_changes from tasks/lib/finalize_task
--- @import tasks/lib/hold as hold
--- @import forget_put_backs from tasks/lib/put_backs
--- @import add_flag, has_flag, load_record from tasks/lib/record

local task = load_record(ARG.id)
if not task or task.version ~= tonumber(ARG.version) then return 0 end
-- While a worker is running a held task, only that run may write to the journal.
if not has_flag(task, FLAG.HELD) or task.state == STATE.RUNNING then return 0 end

-- Start with a write that needs no memory, so that resuming works even at maxmemory. Once a script
-- has made one write, Redis allows all its later writes.
redis.call('PERSIST', KEYS[1] .. 'journal:' .. task.id)
append_entries(task.id, { ARG.entry }, 1)
add_flag(task, FLAG.HAS_JOURNAL)
add_event(task.id, 'passed-over', task, ARG.by)
hold.leave(task)
forget_put_backs(task)
hold.end_delay(task)
flush_changes()
return 1
