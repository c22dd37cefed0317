--[[
tasks/send_signal: resumes the tasks that wait for a signal.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the signal name
ARGV[2]  value     the signal's value, as JSON
ARGV[3]  keep_ms   how long to store the signal for tasks that start waiting later (see
                   tasks/lib/signal_queue), or 0 to reach only the tasks that are waiting now
ARGV[4]  nonce     a unique ID for this signal. Reuse it in a retry, and when `more` is 1
ARGV[5]  nonce_s   how long the nonce is remembered

Returns  {resumed, more}. `resumed` is the number of tasks that this call has resumed (up to 40, or
         about 256 KiB). `more` is 1 if the caller must call again for further tasks, else 0.
         {"full"} if the signal was not sent, because 1,000 signals with this name are already
         stored.

The time of the first call is stored under the nonce. Further calls with that nonce reach only the
tasks that were already waiting then, so no task gets the signal twice.
]]
--- @include lib/layout
--- @include durability/lib/require_replica
--- @include lib/event
--- @include lib/work
--- @include tasks/lib/make_ready
--- @include tasks/lib/finalize_task
local waits = get_waits()
local PAGE = 40
local bytes_left = LENGTH.PAGE
local waiters_key = KEYS[1] .. 'signal-waiters:' .. ARG.name
local nonce_key = KEYS[1] .. 'answer-nonce:signal:' .. ARG.name .. ':' .. ARG.nonce
local is_kept = ARG.keep_ms ~= '0'

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory.
--- @include lib/count_change
local sent_us = redis.call('GET', nonce_key)
if not sent_us then
  if is_kept and not waits.keep_signal(ARG.name, ARG.value, ARG.keep_ms) then return { 'full' } end
  sent_us = string.format('%.0f', now_us)
  redis.call('SET', nonce_key, sent_us, 'EX', ARG.nonce_s)
end

local function deliver(id)
  local task = load_record(id)
  local wait = task and waits.get(task)
  local condition = wait and waits.open_conditions(task, wait, 'signal', ARG.name)[1]
  if not condition then return 0 end
  -- If the signal is stored (see tasks/lib/signal_queue), deliver the oldest stored signal that
  -- this task has not received. That keeps signals in order, since an earlier signal may still be
  -- on its way to this task in another call.
  local value, number = ARG.value, nil
  if is_kept and wait.conditions then
    value, number = waits.peek_signal(task, wait, ARG.name)
    -- The task has no unread signal left. This can happen when sending takes several calls, and the
    -- task read the stored signal in between. Register the task as waiting again.
    if not value then
      redis.call('ZADD', waiters_key, string.format('%.0f', now_us + 1), id)
      return 0
    end
  elseif is_kept then
    value = waits.take_signal(task, wait) or value
  end
  bytes_left = bytes_left - #value - #task.text
  if wait.is_node then
    waits.remove(task)
    end_task(task, STATE.SUCCEEDED, value, '')
  else
    waits.answer(task, wait, condition, '{"value":' .. value .. '}', number)
  end
  return 1
end

local ids = redis.call('ZRANGEBYSCORE', waiters_key, '-inf', sent_us, 'LIMIT', 0, PAGE)
local woken = 0
for _, id in ipairs(ids) do
  redis.call('ZREM', waiters_key, id)
  woken = woken + deliver(id)
  if bytes_left <= 0 or work_left <= 0 then break end
end
flush_changes()
return { woken, redis.call('ZCOUNT', waiters_key, '-inf', sent_us) > 0 and 1 or 0 }
