--[[
tasks/signal_task: sends a signal to one task, if the task is waiting for that signal.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID
ARGV[2]  nonce     identifies the call, so that a retry has no further effect
ARGV[3]  signal    the name of the signal
ARGV[4]  value     JSON that the wait returns
ARGV[5]  keep_ms   how long the nonce is remembered
ARGV[6]  message   the id of the A2A message that carried the signal, for the journal, or "" for
                   none

Returns  1  the task was resumed, by this call or an earlier one with this nonce
         0  the task does not wait for this signal; nothing was changed

The A2A server and the HTTP API use this script, since tasks/send_signal would resume every task
that waits for the signal, including the tasks of other callers.
]]
--- @import count_change from lib/count_change
--- @import flush_changes from tasks/lib/finalize_task
--- @import load_record from tasks/lib/record
--- @import tasks/lib/suspend as waits
--- @import open_conditions from tasks/lib/wait_conditions

local nonce_key = KEYS[1] .. 'answer-nonce:' .. ARG.nonce
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory.
count_change()
if redis.call('EXISTS', nonce_key) == 1 then return 1 end

local task = load_record(ARG.id)
local wait = task and waits.get(task)
local condition = wait and open_conditions(task, wait, 'signal', ARG.signal)[1]
if not condition or wait.is_node then return 0 end
redis.call('SET', nonce_key, ARG.id, 'PX', ARG.keep_ms)
local origin = ARG.message ~= '' and ',"message_id":' .. cjson.encode(ARG.message) or ''
waits.answer(task, wait, condition, '{"value":' .. ARG.value .. origin .. '}')
flush_changes()
return 1
