--[[
tasks/lib/checkpoints: stores what a task keeps from one run to the next.

HASH checkpoint:<id>, which exists while the record has FLAG.HAS_CHECKPOINT:
  state     the handler's last checkpoint, JSON; more lines may have the calls and chunks before it,
            for the worker
  wait      what a suspended task waits for, see tasks/lib/suspend
  until     when that wait ends at the latest, in milliseconds
  open      how many of the tasks that it waits for have not ended
  watched   while edges from those tasks are added in pages: how many of them were looked at
  unwatch   after that wait: the ids, in a row, whose edges are still to be removed
  round     of a callback after a retry of its flow: a number that differs for each end
  answer    once a wait for an approval or a signal has failed: how the last one ended, value or
            error
  signals   JSON: by name, the number of the last kept signal that it has had, see
            tasks/lib/signal_queue
  o:<step>  the step has emitted, see tasks/emit
  emitters  how many of those fields there are; they do not count as waits
  w:<id>    the result of a wait: {"value":...} or {"error":"timeout"|"rejected",...}; null: it is
            repeated
]]
--- @include tasks/lib/record
local function has_checkpoint(task)
  return has_flag(task, FLAG.HAS_CHECKPOINT)
end

-- Returns whether the field is new. The caller writes the record.
local function save_checkpoint(task, field, text)
  add_flag(task, FLAG.HAS_CHECKPOINT)
  return redis.call('HSET', KEYS[1] .. 'checkpoint:' .. task.id, field, text) == 1
end

-- For a task that has succeeded. The caller writes the record.
local function delete_checkpoint(task)
  redis.call('UNLINK', KEYS[1] .. 'checkpoint:' .. task.id)
  remove_flag(task, FLAG.HAS_CHECKPOINT)
end

-- Clears the results of failed waits: they would end the handler again as soon as it asks.
-- They stay if the handler has gone on to a later answer, and has ended for another reason.
local function clear_failed_waits(task)
  local last_error = outcome_of(task) or ''
  -- Only these two fields count, since the arguments or the message may have the same words.
  local function has_failed_with(code)
    return string.find(last_error, '"code":"' .. code .. '"', 1, true)
      or string.find(last_error, '"reason":"' .. code .. '"', 1, true)
  end
  local is_cause = has_failed_with('approval-rejected') or has_failed_with('wait-expired')
  if
    not is_cause and redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'answer') == 'value'
  then
    return
  end
  local flat = redis.call('HGETALL', KEYS[1] .. 'checkpoint:' .. task.id)
  for i = 1, #flat, 2 do
    if string.find(flat[i], '^w:') and string.find(flat[i + 1], '^{"error"') then
      redis.call('HSET', KEYS[1] .. 'checkpoint:' .. task.id, flat[i], 'null')
    end
  end
end
