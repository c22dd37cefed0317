--[[
limits/order_tasks: puts a limit's existing tasks in sequence after the limit becomes ordered.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the limit name
ARGV[2]  mode      "give" to add the tasks to their sequences, or "check" to only test whether they
                   could be ordered
ARGV[3...] ids     up to 50 task IDs; ended, already ordered and unrelated tasks are skipped

Returns  {} on success. If "check" finds a task that cannot be ordered, returns {task ID, error
         message}.

Call limits/release_waiting afterwards, because a waiting task may now be first in its sequence.
]]
--- @import give_late_place, has_place, ordered_key_of from limits/lib/ordered_keys
--- @import has_ended, load_record from tasks/lib/record

local is_check = ARG.mode == 'check'
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
for at = ARG_INDEX.ids, #ARGV do
  local task = load_record(ARGV[at])
  if task and not has_ended(task) and string.find(task.options, ARG.name, 1, true) then
    local limiter, refusal = ordered_key_of(task, is_check and ARG.name or nil)
    if is_check and refusal then return { task.id, refusal } end
    if not is_check and limiter and not refusal and not has_place(task, limiter) then
      give_late_place(task, limiter)
    end
  end
end
return {}
