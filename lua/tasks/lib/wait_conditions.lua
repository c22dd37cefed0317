--[[
tasks/lib/wait_conditions: tracks the conditions of a task that waits for several things at once.

This file is one part of the wait state machine. tasks/lib/suspend imports it, and owns the task's
state, timer, edges and journal. The functions here only maintain the stored conditions, their
answers, and the indexes signal-waiters:<name> and approvals. They never write the task's record.

An *answer* is a signal or approval decision that meets a condition.

A wait of the kind "first" has a list `conditions`, and lists its awaited tasks in `ids`. Each
condition belongs to one *call* in the handler, identified by `id`. A ctx.wait_first call has one
condition per alternative, and a handler may have several calls in parallel. A condition has the
fields of a single wait (see tasks/lib/suspend), with one task in `name` instead of `ids`, plus:

  timeout_ms      the timeout, if there is one
  is_alternative  whether the condition belongs to a ctx.wait_first
  until_ms        the deadline; scripts add this field and the next two
  answered_us     when the answer arrived; the answer is in answer:<id> of the checkpoint hash
  number          the answer's number, if it is a kept signal (see tasks/lib/signal_queue)

The life cycle:

  1. The task suspends. begin_conditions stores the conditions, and first_met checks whether one
     is already met, in which case the task resumes at once.
  2. A condition is answered or times out. waits.resume removes the conditions of that call. Other
     calls' conditions stay open, so that an answer is not lost while the task runs.
  3. An answer arrives while the task is not suspended. Only the run may write to the journal
     then, so hold_answer stores the answer and drops the other conditions of the same call.
  4. The task suspends again. Conditions that the new wait repeats keep their deadlines and stored
     answers, and the rest are withdrawn. If the task ends instead, see waits.withdraw_at_end.

Always change a wait's conditions through replace_conditions, which keeps the indexes in sync.

coordq/work/journal/api.py also parses the stored answers.
]]
--- @import now, now_us from lib/clock
--- @import save_checkpoint from tasks/lib/checkpoints
--- @import next_signal, signal_positions from tasks/lib/signal_queue

local function is_valid_condition(condition)
  if type(condition) ~= 'table' then return false end
  for _, field in ipairs({ 'kind', 'id', 'key', 'name' }) do
    if type(condition[field]) ~= 'string' then return false end
  end
  for _, field in ipairs({ 'timeout_ms', 'until_ms', 'answered_us', 'number' }) do
    if condition[field] and not tonumber(condition[field]) then return false end
  end
  return true
end

local function are_valid_conditions(conditions)
  if type(conditions) ~= 'table' then return false end
  for _, condition in ipairs(conditions) do
    if not is_valid_condition(condition) then return false end
  end
  return #conditions > 0
end

-- Returns a wait's conditions of one `kind` that are still waiting to be met, optionally filtered
-- by `name`. A simple wait has no list of conditions, and is itself treated as the only condition.
local function open_conditions(task, wait, kind, name)
  local is_suspended = task.state == STATE.SUSPENDED
  if not wait or not (is_suspended or wait.conditions) then return {} end
  local found = {}
  for _, condition in ipairs(wait.conditions or { wait }) do
    local is_meant = condition.kind == kind and (not name or condition.name == name)
    local is_late = not is_suspended and condition.until_ms and tonumber(condition.until_ms) <= now
    if is_meant and not is_late and not condition.answered_us then found[#found + 1] = condition end
  end
  return found
end

-- Returns `conditions` without those that come from the handler's wait call `call_id`. The optional
-- condition `kept` is never removed.
local function without_call(conditions, call_id, kept)
  local rest = {}
  for _, condition in ipairs(conditions) do
    if condition.id ~= call_id or condition == kept then rest[#rest + 1] = condition end
  end
  return rest
end

-- Replaces a wait's conditions and stores the wait. If `conditions` is empty, deletes the wait
-- instead. Also updates the signal and approval indexes, and deletes any signals or approval
-- decisions that were saved for the removed conditions.
local function replace_conditions(task, wait, conditions)
  local key = KEYS[1] .. 'checkpoint:' .. task.id
  local signals, answered = {}, {}
  local needs_approval = false
  for _, condition in ipairs(conditions) do
    if condition.answered_us then
      answered[condition.id] = true
    elseif condition.kind == 'approval' then
      needs_approval = true
    elseif condition.kind == 'signal' then
      signals[condition.name] = true
      -- Record the task as waiting since one microsecond from now. A signal reaches only tasks that
      -- were already waiting when it was sent. So the signal that is being delivered right now
      -- cannot reach this task a second time.
      local since_us = string.format('%.0f', now_us + 1)
      redis.call('ZADD', KEYS[1] .. 'signal-waiters:' .. condition.name, 'NX', since_us, task.id)
    end
  end
  for _, old in ipairs(wait.conditions) do
    if old.kind == 'signal' and not signals[old.name] then
      redis.call('ZREM', KEYS[1] .. 'signal-waiters:' .. old.name, task.id)
    end
    if old.answered_us and not answered[old.id] then
      redis.call('HDEL', key, 'answer:' .. old.id)
    end
  end
  if needs_approval then
    redis.pcall('ZADD', KEYS[1] .. 'approvals', 0, task.id)
  else
    redis.pcall('ZREM', KEYS[1] .. 'approvals', task.id)
  end
  wait.conditions = conditions
  if #conditions == 0 then return redis.call('HDEL', key, 'wait') end
  save_checkpoint(task, 'wait', cjson.encode(wait))
end

local function identity(condition)
  return table.concat({ condition.id, condition.kind, condition.name, condition.key }, '\n')
end

-- Returns the conditions in `earlier`, without the answers to questions for which `wait` no longer
-- waits. After a retry, the same call asks a new question.
local function without_outdated_answers(earlier, wait)
  local is_repeated, kept = {}, {}
  for _, condition in ipairs(wait.conditions) do
    is_repeated[identity(condition)] = true
  end
  for _, old in ipairs(earlier) do
    local is_question = string.sub(old.name, 1, #OWN_SIGNAL.ANSWER) == OWN_SIGNAL.ANSWER
    local is_outdated = is_question and old.answered_us and not is_repeated[identity(old)]
    if not is_outdated then kept[#kept + 1] = old end
  end
  return kept
end

-- Stores a new wait. If a condition was also part of the task's `earlier` wait, the condition keeps
-- its deadline. It also keeps any signal or approval decision that has already arrived.
local function begin_conditions(task, wait, earlier)
  local deadlines, answers = {}, {}
  for _, old in ipairs(earlier and without_outdated_answers(earlier.conditions, wait) or {}) do
    deadlines[old.id] = old.until_ms
    if old.answered_us then answers[old.id] = old end
  end
  local conditions = {}
  for _, condition in ipairs(wait.conditions) do
    if condition.timeout_ms then
      condition.until_ms = deadlines[condition.id]
        or string.format('%.0f', now + condition.timeout_ms)
    end
    local answer = answers[condition.id]
    if not answer then
      conditions[#conditions + 1] = condition
    elseif identity(answer) == identity(condition) then
      conditions[#conditions + 1] = answer
    end
  end
  wait.conditions = earlier and earlier.conditions or {}
  replace_conditions(task, wait, conditions)
end

-- Saves a signal or approval decision that arrived while the task was not suspended. The saved
-- answer is delivered at the task's next wait.
local function hold_answer(task, wait, condition, outcome, number)
  condition.answered_us = string.format('%.0f', now_us)
  condition.number = number
  save_checkpoint(task, 'answer:' .. condition.id, outcome)
  replace_conditions(task, wait, without_call(wait.conditions, condition.id, condition))
end

-- Returns the value and sequence number of the next stored signal for a task, without consuming it.
-- Skips the signals that the task has received, and those that hold_answer has saved for it.
local function peek_signal(task, wait, name, positions)
  local position = positions[name]
  for _, condition in ipairs(wait.conditions or {}) do
    local number = condition.name == name and condition.number
    if number and tonumber(number) > (tonumber(position) or 0) then position = number end
  end
  return next_signal(task, name, position)
end

-- Returns the condition that times out first, or nil.
local function next_to_time_out(wait)
  local first = nil
  for _, condition in ipairs(wait.conditions) do
    local until_ms = not condition.answered_us and tonumber(condition.until_ms)
    if until_ms and (not first or until_ms < tonumber(first.until_ms)) then first = condition end
  end
  return first
end

local function timeout_outcome(condition)
  if condition.is_alternative then return '{"value":null,"kind":"timeout"}' end
  return condition.kind == 'time' and '{"value":null}' or '{"error":"timeout"}'
end

-- Finds the condition that was met first, if any. Returns four values:
-- - the condition, or nil
-- - its result as JSON
-- - the sequence number, if a signal from tasks/lib/signal_queue met it
-- - the time when it was met, in microseconds
local function first_met(task, wait)
  local first, first_us, outcome, first_number = nil, math.huge, nil, nil
  local timed = next_to_time_out(wait)
  if timed and tonumber(timed.until_ms) <= now then
    first, first_us, outcome = timed, timed.until_ms * 1000, timeout_outcome(timed)
  end
  local positions = signal_positions(task)
  for _, condition in ipairs(wait.conditions) do
    local value, number = nil, condition.number
    if condition.kind == 'signal' and not condition.answered_us then
      value, number = peek_signal(task, wait, condition.name, positions)
    end
    local met_us = tonumber(number or condition.answered_us)
    if met_us and met_us < first_us then
      first, first_us, first_number = condition, met_us, number
      outcome = value and '{"value":' .. value .. '}'
    end
  end
  if first and not outcome then
    outcome = redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'answer:' .. first.id)
  end
  return first, outcome, first_number, first_us
end

return {
  are_valid_conditions = are_valid_conditions,
  open_conditions = open_conditions,
  without_call = without_call,
  replace_conditions = replace_conditions,
  begin_conditions = begin_conditions,
  hold_answer = hold_answer,
  peek_signal = peek_signal,
  next_to_time_out = next_to_time_out,
  timeout_outcome = timeout_outcome,
  first_met = first_met,
}
