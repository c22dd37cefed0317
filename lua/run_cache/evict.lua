--[[
run_cache/evict: records that a worker no longer keeps a task's waiting handler in memory.

The task was reserved for that worker. From now on, any worker may claim and replay it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the claim under which the handler began to wait, as "<task ID>|<fencing token>"
ARGV[2]  has_clean_up  1 if the handler has reached clean-up steps, see tasks/lib/clean_up_run
ARGV[3]  cancelled_wait  the id of a wait that the handler has cancelled while it was cached, or ""
ARGV[4...] entries  the journal entries that record this cancellation

Returns  1 on success

If the handler has cancelled a wait, the task is resumed. If the awaited event has already resumed
the task, the cancellation is ignored and `entries` are not stored.

See run_cache/lib/reservation.
]]
--- @import now from lib/clock
--- @import append_entries from journal/lib/entries
--- @import run_cache/lib/reservation as reservation
--- @import flush_changes from tasks/lib/finalize_task
--- @import add_markers from tasks/lib/ready_lists
--- @import add_flag, format_record, has_ended, load_record, remove_flag from tasks/lib/record
--- @import tasks/lib/suspend as waits

local id = string.sub(ARG.member, 1, LENGTH.ID)
local found = reservation.of_claim(ARG.member)
if not found then return 1 end
-- Keep this DEL as the first write, so that the script works when Redis is out of memory. Redis
-- accepts DEL in that state, and then accepts the script's later writes too.
redis.call('DEL', KEYS[1] .. 'cached:' .. id)
local task = load_record(id)
if not task or has_ended(task) then return 1 end

if ARG.has_clean_up == '1' then
  redis.pcall('HSET', KEYS[1] .. 'journal:' .. id, 'has_clean_up', '1')
end
if reservation.handed_over_at(id, found.process) then
  -- The task's wait has ended, and the task was reserved for this process. Let any worker claim it
  -- instead. Keep FLAG.CACHED, so that the task returns to the head of its ready list.
  redis.call('ZREM', KEYS[1] .. 'reroute:' .. found.process, id)
  redis.call('ZADD', KEYS[1] .. 'due', now, id)
  add_markers(task.queue, '*', 1)
elseif remove_flag(task, FLAG.CACHED) then
  redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task))
end
if ARG.cancelled_wait ~= '' and task.state == STATE.SUSPENDED then
  append_entries(id, ARGV, ARG_INDEX.entries)
  add_flag(task, FLAG.HAS_JOURNAL)
  waits.resume(task, { kind = 'cancelled', id = ARG.cancelled_wait })
  flush_changes()
end
return 1
