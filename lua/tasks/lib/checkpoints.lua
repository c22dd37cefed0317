--[[
tasks/lib/checkpoints: stores what a task keeps from one run to the next.

HASH checkpoint:<id>, which exists while the record has FLAG.HAS_CHECKPOINT:
  state     the handler's last checkpoint, JSON; more lines may have the calls and chunks before it,
            for the worker
  entries   how many entries the journal had at that checkpoint
  wait      what a suspended task waits for, see tasks/lib/suspend; also the parallel waits that
            stay open while it runs
  answer:<wait>  an answer that came while the task ran, see tasks/lib/wait_conditions
  until     when that wait ends at the latest, in milliseconds
  open      how many of the tasks that it waits for have not ended
  watched   while edges from those tasks are added in pages: how many of them were looked at
  unwatch   after that wait: the ids, in a row, whose edges are still to be removed
  signals   JSON: by name, the number of the last kept signal that it has had, see
            tasks/lib/signal_queue
  stopped_wait  the wait that a stop has ended, until the task has cleaned up
  o:<step>  the step has emitted, see tasks/emit
]]
--- @include tasks/lib/record
local function has_checkpoint(task)
  return has_flag(task, FLAG.HAS_CHECKPOINT)
end

-- The caller writes the record.
local function save_checkpoint(task, field, text)
  add_flag(task, FLAG.HAS_CHECKPOINT)
  redis.call('HSET', KEYS[1] .. 'checkpoint:' .. task.id, field, text)
end

-- For a task that has succeeded. The caller writes the record.
local function delete_checkpoint(task)
  -- After journal/rewind, the task must not get the same signals again.
  local signals = redis.pcall('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'signals')
  if type(signals) == 'string' and has_flag(task, FLAG.HAS_JOURNAL) then
    redis.pcall('HSET', KEYS[1] .. 'journal:' .. task.id, 'signals', signals)
  end
  redis.call('UNLINK', KEYS[1] .. 'checkpoint:' .. task.id)
  remove_flag(task, FLAG.HAS_CHECKPOINT)
end
