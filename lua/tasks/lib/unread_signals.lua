--[[
tasks/lib/unread_signals: keeps the signals that tasks/signal_with_start has sent to one task.

A signal is removed in the same call that writes it to the journal as the outcome of a wait. No
signal is delivered while the task is running, even if a parallel branch of the handler is waiting
for it. The handler might abandon that branch, and the signal would then be lost.

HASH unread-signals:<id> exists while the task has unread signals, and at most as long as the
record:
  count          the number of unread signals
  <name> first   the index of the oldest signal with that name
  <name> last    the index of the newest signal with that name
  <name> <index> the time of sending in microseconds, a space, and the value as JSON
  args           the arguments with which the last sender would have started the task
  is_new_start   1 if no signal was added or read since the handler was last started

STRING failed-receiver:<digest> has the id of a dead letter with unread signals. When the next
signal is sent to the same unique key, the receiving task also gets the dead letter's signals.
]]
--- @import now_us from lib/clock
--- @import add_flag, has_any_flag, has_flag, load_record from tasks/lib/record

local unread_signals = {}

local function unread_key(task)
  return KEYS[1] .. 'unread-signals:' .. task.id
end

-- Reads one field of a task's hash of unread signals. Uses pcall, so that a key of the wrong type
-- cannot abort the script.
local function unread_field(task, field)
  return redis.pcall('HMGET', unread_key(task), field)[1]
end

function unread_signals.count(task)
  return tonumber(unread_field(task, 'count') or 0) or 0
end

local function list_unread_names(task)
  local SHOWN_MAX = 5
  local names = {}
  for _, field in ipairs(redis.call('HKEYS', unread_key(task))) do
    names[#names + 1] = string.match(field, '^(.+) first$')
  end
  table.sort(names)
  return table.concat(names, ', ', 1, math.min(#names, SHOWN_MAX))
end

-- Returns whether the task's hash of unread signals is corrupt. If it is, unread_signals.add would
-- fail halfway through.
function unread_signals.is_damaged(task, name)
  local numbers = redis.pcall('HMGET', unread_key(task), 'count', name .. ' last')
  for _, number in ipairs(numbers) do
    if number and (#number > 14 or not string.find(number, '^[1-9]%d*$')) then return true end
  end
  return numbers.err ~= nil
end

-- Appends a signal to a task's unread signals. The caller must write the record.
function unread_signals.add(task, name, value, args)
  local key = unread_key(task)
  local index = string.format('%d', redis.call('HINCRBY', key, name .. ' last', 1))
  local signal = string.format('%.0f ', now_us) .. value
  redis.call('HSET', key, name .. ' ' .. index, signal, 'args', args)
  redis.call('HSETNX', key, name .. ' first', index)
  redis.call('HINCRBY', key, 'count', 1)
  redis.call('HDEL', key, 'is_new_start')
  add_flag(task, FLAG.GOT_OWN_SIGNALS)
end

-- Returns the task's oldest unread signal that matches any of the wait's `conditions`, as
-- {condition, index, sent_us, value}. Returns nil if none matches.
function unread_signals.oldest(task, conditions)
  local oldest = nil
  for _, condition in ipairs(conditions) do
    local is_open = condition.kind == 'signal' and not condition.answered_us
    local index = is_open and unread_field(task, condition.name .. ' first')
    local signal = index and unread_field(task, condition.name .. ' ' .. index)
    local sent_us, value_start = string.match(signal or '', '^(%d+) ()')
    if sent_us and (not oldest or tonumber(sent_us) < oldest.sent_us) then
      local value = string.sub(signal, value_start)
      oldest = { condition = condition, index = index, sent_us = tonumber(sent_us), value = value }
    end
  end
  return oldest
end

-- Removes a signal that unread_signals.oldest has found. Returns the JSON to store in the journal
-- as the wait's result.
function unread_signals.take(task, signal)
  local key = unread_key(task)
  local name = signal.condition.name
  redis.call('HDEL', key, name .. ' ' .. signal.index, 'is_new_start')
  if signal.index == unread_field(task, name .. ' last') then
    redis.call('HDEL', key, name .. ' first', name .. ' last')
  else
    redis.pcall('HINCRBY', key, name .. ' first', 1)
  end
  if redis.pcall('HINCRBY', key, 'count', -1) == 0 then redis.call('UNLINK', key) end
  return '{"value":' .. signal.value .. ',"is_own_signal":true}'
end

-- Records that the handler is being started to read the task's unread signals, and returns the
-- arguments for the handler. Returns nil if no signal was added or read since the previous start.
-- That keeps a handler that ignores its signals from restarting forever.
function unread_signals.note_start(task)
  if redis.call('HSETNX', unread_key(task), 'is_new_start', 1) == 0 then return nil end
  return unread_field(task, 'args')
end

-- Decides what happens after a handler has returned `result`, and returns the OUTCOME and its body.
-- If signals are still unread, the handler is normally started again to read them ("continue as
-- new"). The task keeps its ID, because the senders of those signals were given that ID.
function unread_signals.after_return(task, result)
  if unread_signals.count(task) == 0 then return OUTCOME.SUCCEEDED, result end
  if has_any_flag(task, FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED) then
    task.has_clean_up = '0' -- The handler has returned, so no clean-up steps remain.
    local message = 'cancelled before it had read all its signals'
    local failure = { type = 'cancelled', reason = 'cancelled', message = message }
    return OUTCOME.CANCELLED, cjson.encode(failure)
  end
  local args = unread_signals.note_start(task)
  if args then return OUTCOME.CONTINUE, args end
  task.ignores_signals = true
  local message = 'its handler was started for signals, but has returned without waiting for them: '
    .. list_unread_names(task)
  local failure = { type = 'UnreadSignals', reason = 'unread-signals', message = message }
  return OUTCOME.FAILED, cjson.encode(failure)
end

-- Updates the unread signals of a task that has just ended. If the task is a dead letter, its
-- unread signals are saved for the next task with the same unique key.
function unread_signals.note_end(task, digest)
  local key = KEYS[1] .. 'failed-receiver:' .. digest
  -- Forget that the handler was already started for these signals. A retry may then start it for
  -- them again, perhaps with fixed code that does read them.
  redis.pcall('HDEL', unread_key(task), 'is_new_start')
  -- A dead letter passes its unread signals on to the next task with its unique key. The exception
  -- is a task that failed because its handler never waited for those signals. The next task would
  -- fail in the same way.
  local passes_them_on = task.state == STATE.FAILED and not task.ignores_signals
  if passes_them_on and unread_signals.count(task) > 0 then
    redis.call('SET', key, task.id)
  elseif redis.pcall('GET', key) == task.id then
    redis.call('DEL', key)
  end
end

-- Returns the dead letter whose unread signals should go to the next task with this unique key, or
-- nil.
function unread_signals.failed_receiver(digest)
  local id = redis.call('GET', KEYS[1] .. 'failed-receiver:' .. digest)
  local task = id and load_record(id)
  if not task or task.state ~= STATE.FAILED or has_flag(task, FLAG.PURGED) then return nil end
  return unread_signals.count(task) > 0 and task or nil
end

-- Moves a dead letter's unread signals to `task`. Nothing is moved if `task` already has unread
-- signals, which can happen after a manual retry.
function unread_signals.pass_on(dead_letter, task, digest)
  redis.call('DEL', KEYS[1] .. 'failed-receiver:' .. digest)
  if unread_signals.count(task) > 0 then return end
  redis.call('RENAME', unread_key(dead_letter), unread_key(task))
end

return unread_signals
