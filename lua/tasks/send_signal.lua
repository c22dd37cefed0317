--[[
tasks/send_signal: resumes the tasks that wait for a signal.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the signal name
ARGV[2]  value     the signal's value, as JSON
ARGV[3]  keep_ms   how long to store the signal for tasks that start waiting later (see
                   tasks/lib/signal_queue), or 0 to reach only the tasks that are waiting now
ARGV[4]  nonce     a unique ID for this signal. Reuse it in a retry, and when `more` is 1
ARGV[5]  nonce_s   how long the nonce is remembered
ARGV[6]  early_ms  the sender's time, to store the signal as an early one instead; otherwise 0

Returns  {resumed, more, has_resumed, has_dropped}, in which all but the first are 0 or 1:
         resumed      how many tasks this call has resumed (up to 40, or about 256 KiB)
         more         whether the caller must call again for further tasks
         has_resumed  whether any call with this nonce has resumed a task
         has_dropped  whether the oldest early signal of this name was deleted to make room
         {"full"} if the signal was not sent, because 1,000 signals with this name are already
         stored.

The time of the first call is stored under the nonce. Further calls with that nonce reach only the
tasks that were already waiting then, so no task gets the signal twice. ".0" is appended to that
time once a task has been resumed.
]]
--- @guard replica_error from durability/lib/require_replica
--- @import now_us from lib/clock
--- @import count_change from lib/count_change
--- @import work_left from lib/work
--- @import end_task, flush_changes from tasks/lib/finalize_task
--- @import load_record from tasks/lib/record
--- @import keep_early_signal, keep_signal, take_signal from tasks/lib/signal_queue
--- @import tasks/lib/suspend as waits
--- @import open_conditions from tasks/lib/wait_conditions

local PAGE = 40
local bytes_left = LENGTH.PAGE
local waiters_key = KEYS[1] .. 'signal-waiters:' .. ARG.name
local nonce_key = KEYS[1] .. 'answer-nonce:signal:' .. ARG.name .. ':' .. ARG.nonce
local is_early = ARG.early_ms ~= '0'
local is_kept = is_early or ARG.keep_ms ~= '0'
local sent_us = redis.call('GET', nonce_key)

-- An early signal lets no task end, so it comes first, where a full Redis rejects it.
local has_dropped = is_early
  and not sent_us
  and keep_early_signal(ARG.name, ARG.value, ARG.early_ms)
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory.
count_change()
if not sent_us then
  if is_kept and not is_early and not keep_signal(ARG.name, ARG.value, ARG.keep_ms) then
    return { 'full' }
  end
  sent_us = string.format('%.0f', now_us)
  redis.call('SET', nonce_key, sent_us, 'EX', ARG.nonce_s)
end

local function deliver(id)
  local task = load_record(id)
  local wait = task and waits.get(task)
  local condition = wait and open_conditions(task, wait, 'signal', ARG.name)[1]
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
    value = take_signal(task, wait) or value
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

-- Notes whether the signal has resumed a task by now, and returns the reply.
local function finish_page(woken)
  local had_woken = string.sub(sent_us, -2) == '.0'
  if woken > 0 and not had_woken then redis.call('SET', nonce_key, sent_us .. '.0', 'KEEPTTL') end
  local has_more = redis.call('ZCOUNT', waiters_key, '-inf', sent_us) > 0
  return { woken, has_more and 1 or 0, (had_woken or woken > 0) and 1 or 0, has_dropped and 1 or 0 }
end

local ids = redis.call('ZRANGEBYSCORE', waiters_key, '-inf', sent_us, 'LIMIT', 0, PAGE)
local woken = 0
for _, id in ipairs(ids) do
  redis.call('ZREM', waiters_key, id)
  woken = woken + deliver(id)
  if bytes_left <= 0 or work_left() <= 0 then break end
end
flush_changes()
return finish_page(woken)
