--[[
tasks/lib/signal_queue: stores signals, so that tasks that start waiting later still get them.

Such a signal is called a *kept* signal. Each task receives each kept signal once, oldest first.

A signal's *number* is the time when it was sent, in microseconds. ZSET signal:<name> holds the
numbers, as both members and scores. STRING signal-value:<name>:<number> holds the value, and has a
TTL.

An *early* signal is one that had no `ttl` and woke nobody. It is kept for a day, and only for the
tasks that existed when it was sent. ZSET early-signal:<name> holds those numbers, scored by the
sender's time in milliseconds, which is compared with the time in a task's ID.

A task's *position* is the number of the last signal that it received. A task with a handler stores
its position in checkpoint:<id>.

A signal that coordq sends to one task waits in that task's checkpoint instead; see
tasks/lib/own_signal.

A flow may have several nodes that wait for the same signal in sequence, numbered by
OPTION.SIGNAL_OCCURRENCE. Each node stores its position in the field "signal <name> <occurrence>" of
flow:<id>, and the next node continues from there.
]]
--- @import now_us from lib/clock
--- @import save_checkpoint from tasks/lib/checkpoints
--- @import option from tasks/lib/record

local function signal_value_key(name, number)
  return KEYS[1] .. 'signal-value:' .. name .. ':' .. number
end

local function is_own(name)
  return string.sub(name, 1, 7) == 'coordq.'
end

local KEPT_SIGNALS_MAX = 1000
local EARLY_SIGNAL_MS = 86400000

local function store_signal(key, name, value, keep_ms, score)
  local last = 0
  for _, kind in ipairs({ 'signal:', 'early-signal:' }) do
    last = math.max(last, tonumber(redis.call('ZRANGE', KEYS[1] .. kind .. name, -1, -1)[1]) or 0)
  end
  local number = string.format('%.0f', math.max(now_us, last + 1))
  redis.call('SET', signal_value_key(name, number), value, 'PX', keep_ms)
  redis.call('ZADD', key, score or number, number)
  if redis.call('PTTL', key) < tonumber(keep_ms) then redis.call('PEXPIRE', key, keep_ms) end
end

-- Stores a signal for later waits. Returns false if too many signals of that name are already kept.
local function keep_signal(name, value, keep_ms)
  local key = KEYS[1] .. 'signal:' .. name
  if redis.call('ZCARD', key) >= KEPT_SIGNALS_MAX then
    for _, number in ipairs(redis.call('ZRANGE', key, 0, KEPT_SIGNALS_MAX - 1)) do
      if redis.call('EXISTS', signal_value_key(name, number)) == 0 then
        redis.call('ZREM', key, number)
      end
    end
    if redis.call('ZCARD', key) >= KEPT_SIGNALS_MAX then return false end
  end
  store_signal(key, name, value, keep_ms)
  return true
end

-- Stores an early signal. Returns true if the oldest one of that name had to make room for it.
local function keep_early_signal(name, value, sent_ms)
  local key = KEYS[1] .. 'early-signal:' .. name
  local is_full = redis.call('ZCARD', key) >= KEPT_SIGNALS_MAX
  local oldest = is_full and redis.call('ZPOPMIN', key)[1]
  store_signal(key, name, value, EARLY_SIGNAL_MS, sent_ms)
  return oldest and redis.call('UNLINK', signal_value_key(name, oldest)) == 1
end

-- Returns the lowest number above `after` among the early signals for a task, or nil.
local function next_early_number(task, name, after)
  local created_ms = string.format('%.0f', tonumber(string.sub(task.id, 1, LENGTH.TIME), 32) or 0)
  local key = KEYS[1] .. 'early-signal:' .. name
  local best
  -- Leave out the expired signals here, so that the caller does not read the list for each of them.
  after = math.max(after, now_us - 1000 * EARLY_SIGNAL_MS)
  for _, number in ipairs(redis.pcall('ZRANGEBYSCORE', key, created_ms, '+inf')) do
    local sent_us = tonumber(number) or 0
    if sent_us > after and (not best or sent_us < tonumber(best)) then best = number end
  end
  return best
end

-- Returns the value and sequence number of a task's oldest stored signal whose number is above
-- `position`, or nil.
local function next_signal(task, name, position)
  local own = is_own(name) and redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, name)
  if own then return own, '1' end
  local key = KEYS[1] .. 'signal:' .. name
  local after = string.match(tostring(position), '^%d+$') or '0'
  while true do
    local number = redis.pcall('ZRANGEBYSCORE', key, '(' .. after, '+inf', 'LIMIT', 0, 1)[1]
    local early = next_early_number(task, name, tonumber(after))
    local is_early = early and (not tonumber(number) or tonumber(early) < tonumber(number))
    if is_early then number = early end
    if not number then return nil end
    local value = redis.call('MGET', signal_value_key(name, number))[1]
    if value then return value, number end
    redis.call('ZREM', is_early and KEYS[1] .. 'early-signal:' .. name or key, number)
  end
end

local function take_signal_for_node(task, name)
  -- Several nodes of a flow may wait for the same signal name in sequence. Each node continues
  -- after the last signal that an earlier node received. Look back through at most this many nodes
  -- to find that signal.
  local SKIPPED_MAX = 100
  local key = KEYS[1] .. 'flow:' .. (option(task, OPTION.FLOW) or '')
  local field = 'signal ' .. name .. ' '
  local occurrence = tonumber(option(task, OPTION.SIGNAL_OCCURRENCE) or 1)
  local position
  for before = occurrence - 1, math.max(1, occurrence - SKIPPED_MAX), -1 do
    position = position or redis.pcall('HGET', key, field .. before)
  end
  local value, number = next_signal(task, name, position)
  if value and redis.call('EXISTS', key) == 1 then
    redis.pcall('HSET', key, field .. occurrence, number)
  end
  return value
end

-- Returns which stored signals a task has received: signal name -> the last sequence number.
local function signal_positions(task)
  local stored = redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'signals')
  local success, positions = pcall(cjson.decode, stored or '{}')
  return success and type(positions) == 'table' and positions or {}
end

-- Records that a task has received the stored signal `number`, so that the signal is not delivered
-- to this task again. This sets a flag on `task`, so the caller must save the task's record.
local function consume_signal(task, name, number, positions)
  if is_own(name) and redis.call('HDEL', KEYS[1] .. 'checkpoint:' .. task.id, name) == 1 then
    return
  end
  positions[name] = number
  save_checkpoint(task, 'signals', cjson.encode(positions))
end

-- Consumes the next stored signal that the task has not received yet. Returns its value as JSON, or
-- nil if there is none. The caller must write the record.
local function take_signal(task, wait)
  if wait.is_node then return take_signal_for_node(task, wait.name) end
  local positions = signal_positions(task)
  local value, number = next_signal(task, wait.name, positions[wait.name])
  if value then consume_signal(task, wait.name, number, positions) end
  return value
end

return {
  keep_signal = keep_signal,
  keep_early_signal = keep_early_signal,
  next_signal = next_signal,
  signal_positions = signal_positions,
  consume_signal = consume_signal,
  take_signal = take_signal,
}
