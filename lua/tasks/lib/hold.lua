--[[
tasks/lib/hold: holds a task while no worker's code matches its journal.

A held task has FLAG.HELD, and is scheduled for a time far in the future. Like any scheduled task,
it keeps its attempts, unique key, child tasks and open waits. Its error describes the mismatch.

Each worker tries a held task once. ZSET held has the ids, scored by when they were first held, in
microseconds. Each worker reads the IDs added since its last check, and tasks/offer_held copies them
to ZSET held-offers:<worker>, from which the worker claims. The task stays in ZSET held while it is
being tried.
]]
--- @import now_us from lib/clock
--- @import add_event from lib/event
--- @import make_ready, task_bytes from tasks/lib/make_ready
--- @import change_counter from tasks/lib/queue
--- @import add_flag, args_end, enter_state, has_flag, remove_flag from tasks/lib/record
--- @import save_record from tasks/lib/record

local hold = {}

-- Adds a task to the end of ZSET held, and returns its score.
function hold.list(id)
  local key = KEYS[1] .. 'held'
  -- Scores must be unique, because a worker resumes reading after the last score that it saw.
  local last_us = tonumber(redis.pcall('ZRANGE', key, -1, -1, 'WITHSCORES')[2]) or 0
  local since_us = math.max(now_us, last_us + 1)
  redis.pcall('ZADD', key, string.format('%.0f', since_us), id)
  return since_us
end

-- Marks a task as held after its run has ended. Returns the delay in milliseconds with which the
-- caller must schedule the task. The delay is normally a year. If `retry_ms` is above 0, the task
-- is instead retried with a backoff that starts at `retry_ms`.
function hold.begin(task, release, retry_ms)
  local YEAR_MS = 366 * 86400000
  local key = KEYS[1] .. 'held'
  local put_backs_key = KEYS[1] .. 'put-backs:' .. task.id
  local worker = string.match(task.worker, '^[^/]*')
  -- Use pcall, so that a key of the wrong type cannot prevent the outcome from being stored.
  redis.pcall('ZREM', KEYS[1] .. 'held-offers:' .. worker, task.id)
  local since_us = has_flag(task, FLAG.HELD) and tonumber(redis.pcall('ZSCORE', key, task.id) or '')
  if not since_us then
    since_us = hold.list(task.id)
    redis.pcall('HSET', put_backs_key, 'held_by', worker .. ' ' .. release, 'retry_ms', 0)
  end
  add_flag(task, FLAG.HELD)
  -- If this worker asks for no periodic retries, keep any retry interval that is already stored. An
  -- earlier worker may have requested that interval because it hit an error.
  if retry_ms == 0 then
    retry_ms = tonumber(redis.pcall('HMGET', put_backs_key, 'retry_ms')[1] or 0) or 0
  end
  if retry_ms == 0 then return YEAR_MS end
  redis.pcall('HSET', put_backs_key, 'retry_ms', retry_ms)
  -- Wait as long as the task has already been held, which doubles the delay each time.
  return math.min(
    TASKS.HELD_RETRY_MAX_MS,
    math.max(retry_ms, math.floor((now_us - since_us) / 1000))
  )
end

-- Makes a task ready if it is scheduled, and writes its record. Unlike a requeue, this keeps its
-- attempts and timers. The caller writes counters and events.
function hold.end_delay(task)
  if task.state == STATE.SCHEDULED then
    redis.call('ZREM', KEYS[1] .. 'due', task.id)
    change_counter(task.queue, 'scheduled', -1)
    change_counter(task.queue, 'bytes', -task_bytes(task))
    enter_state(task, STATE.READY)
    make_ready(task, false)
    add_event(task.id, 'ready', task)
  end
  save_record(task)
end

-- Clears a task's held status, and removes the error that says how the code differed from its
-- journal. The caller must write the record.
function hold.leave(task)
  remove_flag(task, FLAG.HELD)
  redis.pcall('ZREM', KEYS[1] .. 'held', task.id)
  task.text = string.sub(task.text, 1, args_end(task))
  redis.call('UNLINK', KEYS[1] .. 'o:' .. task.id)
end

return hold
