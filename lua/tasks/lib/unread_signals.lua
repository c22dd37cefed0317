--[[
tasks/lib/unread_signals: keeps the signals that tasks/signal_with_start has sent to one task.

A signal leaves in the same call that writes it to the journal as the outcome of a wait. Unlike
other answers, it is never held for a wait that is open while the task runs, since that wait may be
withdrawn.

HASH unread-signals:<id> exists while there are any, and at most as long as the record:
  count          how many there are
  <name> first   the index of the oldest one of a name
  <name> last    that of the newest
  <name> <index> the time of sending in microseconds, a space, and the value as JSON
  args           the arguments with which the last sender would have started the task
  is_new_start   1 if none has come or gone since the handler was started for them

STRING failed-receiver:<digest> has the id of a dead letter with unread signals. The next signal to
its unique key moves them to the task that gets this signal.
]]
--- @include lib/clock
--- @include tasks/lib/record
local unread_signals = {}

local function unread_key(task)
  return KEYS[1] .. 'unread-signals:' .. task.id
end

-- pcall, because a damaged key must not stop a script half-way.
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

-- Whether `add` would fail half-way.
function unread_signals.is_damaged(task, name)
  local numbers = redis.pcall('HMGET', unread_key(task), 'count', name .. ' last')
  for _, number in ipairs(numbers) do
    if number and (#number > 14 or not string.find(number, '^[1-9]%d*$')) then return true end
  end
  return numbers.err ~= nil
end

-- The caller writes the record.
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

-- Returns the oldest signal for any of some waits, or nil: {condition, index, sent_us, value}.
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

-- Removes a signal that `oldest` has found, and returns the outcome of its wait.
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

-- Notes that the handler starts for the signals, and returns its arguments. Returns nil if it has
-- already been started for exactly these, since it would then start again and again.
function unread_signals.note_start(task)
  if redis.call('HSETNX', unread_key(task), 'is_new_start', 1) == 0 then return nil end
  return unread_field(task, 'args')
end

-- Returns the OUTCOME and its body for a handler that has returned `result`. A signal that came
-- after its last wait starts a new round, and no new task, since the sender follows this id.
function unread_signals.after_return(task, result)
  if unread_signals.count(task) == 0 then return OUTCOME.SUCCEEDED, result end
  if has_any_flag(task, FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED) then
    task.has_clean_up = '0' -- the handler has unwound, see tasks/lib/clean_up_run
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

-- To be called when a task is in its final state.
function unread_signals.note_end(task, digest)
  local key = KEYS[1] .. 'failed-receiver:' .. digest
  redis.pcall('HDEL', unread_key(task), 'is_new_start') -- a retry may have other code
  -- Signals that the handler ignores would make each later task fail too.
  local passes_them_on = task.state == STATE.FAILED and not task.ignores_signals
  if passes_them_on and unread_signals.count(task) > 0 then
    redis.call('SET', key, task.id)
  elseif redis.pcall('GET', key) == task.id then
    redis.call('DEL', key)
  end
end

-- Returns the dead letter that has signals for the next task of a unique key, or nil.
function unread_signals.failed_receiver(digest)
  local id = redis.call('GET', KEYS[1] .. 'failed-receiver:' .. digest)
  local task = id and load_record(id)
  if not task or task.state ~= STATE.FAILED or has_flag(task, FLAG.PURGED) then return nil end
  return unread_signals.count(task) > 0 and task or nil
end

-- A task has signals already only if somebody has retried it. Then the dead letter keeps its own.
function unread_signals.pass_on(dead_letter, task, digest)
  redis.call('DEL', KEYS[1] .. 'failed-receiver:' .. digest)
  if unread_signals.count(task) > 0 then return end
  redis.call('RENAME', unread_key(dead_letter), unread_key(task))
end
