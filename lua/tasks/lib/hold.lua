--[[
tasks/lib/hold: keeps a task as it is, while no worker's code fits its journal.

A held task is scheduled far ahead, and has FLAG.HELD. So it keeps its attempts, keys, children and
open waits like any task that waits for a retry. Its error says what did not fit.

Each worker tries a held task once. ZSET held has the ids, scored by when they were first held, in
microseconds. A worker reads what is new to it there, and tasks/offer_held adds that to its ZSET
held-offers:<worker>, from which it claims. The task stays in ZSET held while it is being tried.

This is a part of tasks/lib/finalize_task, and is made on first use.
]]
--- @include lib/clock
--- @include tasks/lib/record
local hold = {}

-- Holds a task whose claim has ended, and returns after how many milliseconds it is due. With a
-- `retry_ms` above 0, any worker tries it again by then. The caller schedules it.
function hold.begin(task, release, retry_ms)
  local YEAR_MS = 366 * 86400000
  local RETRY_MAX_MS = 3600000
  local key = KEYS[1] .. 'held'
  local worker = string.match(task.worker, '^[^/]*')
  -- pcall, because an outcome must not depend on what somebody has stored at these keys
  redis.pcall('ZREM', KEYS[1] .. 'held-offers:' .. worker, task.id)
  local since_us = has_flag(task, FLAG.HELD) and tonumber(redis.pcall('ZSCORE', key, task.id) or '')
  if not since_us then
    -- No two scores are equal, since a worker continues after the last one that it has read.
    local last_us = tonumber(redis.pcall('ZRANGE', key, -1, -1, 'WITHSCORES')[2]) or 0
    since_us = math.max(now_us, last_us + 1)
    redis.pcall('ZADD', key, string.format('%.0f', since_us), task.id)
    redis.pcall('HSET', KEYS[1] .. 'put-backs:' .. task.id, 'held_by', worker .. ' ' .. release)
  end
  add_flag(task, FLAG.HELD)
  if retry_ms == 0 then return YEAR_MS end
  -- It waits for as long as it has been held, so the delays double.
  return math.min(RETRY_MAX_MS, math.max(retry_ms, math.floor((now_us - since_us) / 1000)))
end

-- Notes that a task is no longer held, and drops the error that said so. The caller writes the
-- record.
function hold.leave(task)
  remove_flag(task, FLAG.HELD)
  redis.pcall('ZREM', KEYS[1] .. 'held', task.id)
  task.text = string.sub(task.text, 1, args_end(task))
  redis.call('UNLINK', KEYS[1] .. 'o:' .. task.id)
end
