--[[
tasks/lib/checkpoints: stores what a task keeps from one run to the next.

HASH checkpoint:<id>, which exists while the record has FLAG.HAS_CHECKPOINT:
  state          the handler's last checkpoint, JSON; extra lines may tell the worker which calls
                 and chunks preceded it
  entries        how many entries the journal had at that checkpoint
  wait           what the task waits for; see tasks/lib/suspend. While the task runs, the field
                 holds any parallel waits that are still open
  answer:<wait>  a signal or approval decision that arrived while the task was not suspended; see
                 tasks/lib/wait_conditions
  until          the deadline of the current wait, in milliseconds
  open           the number of awaited tasks that have not ended
  watched        how many of the awaited tasks have been set up to resume this task. The field
                 exists only while a large wait is set up over several script calls
  unwatch        the concatenated IDs of tasks that are no longer awaited, but are still set up to
                 resume this task
  signals        JSON: signal name -> the number of the last stored signal received, see
                 tasks/lib/signal_queue
  first_requests JSON: the first approval request of each key, see tasks/resolve_approval
  stopped_wait   the wait that a cancellation or timeout interrupted, until the task has cleaned up
  coordq.<...>   a signal that came before its wait, see tasks/lib/own_signal
  o:<step>       set if the step has emitted output, see tasks/emit

coordq/work/journal/saved_state.py parses the lines of `state` by position.
]]
--- @import add_flag, has_flag, remove_flag from tasks/lib/record

local function has_checkpoint(task)
  return has_flag(task, FLAG.HAS_CHECKPOINT)
end

-- Stores a checkpoint field and sets FLAG.HAS_CHECKPOINT. The caller must write the record.
local function save_checkpoint(task, field, text)
  add_flag(task, FLAG.HAS_CHECKPOINT)
  redis.call('HSET', KEYS[1] .. 'checkpoint:' .. task.id, field, text)
end

-- Deletes the checkpoint of a task that has succeeded. The caller must write the record.
local function delete_checkpoint(task)
  -- Copy the record of received signals to the journal, so that the task does not receive the same
  -- signals again after journal/rewind.
  local signals = redis.pcall('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'signals')
  if type(signals) == 'string' and has_flag(task, FLAG.HAS_JOURNAL) then
    redis.pcall('HSET', KEYS[1] .. 'journal:' .. task.id, 'signals', signals)
  end
  redis.call('UNLINK', KEYS[1] .. 'checkpoint:' .. task.id)
  remove_flag(task, FLAG.HAS_CHECKPOINT)
end

return {
  has_checkpoint = has_checkpoint,
  save_checkpoint = save_checkpoint,
  delete_checkpoint = delete_checkpoint,
}
