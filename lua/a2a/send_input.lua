--[[
a2a/send_input: resumes one task that waits for input from its A2A caller.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task
ARGV[2]  message   as in a2a/reserve_task
ARGV[3]  signal    the name of the signal that stands for input
ARGV[4]  value     JSON that the wait returns
ARGV[5]  keep_ms   for how long a repeated message is recognised

Returns  1  the task was resumed, by this call or an earlier one for this message
         0  it does not wait for this signal; nothing was changed

tasks/send_signal would resume the tasks of all callers.
]]
--- @include lib/event
--- @include tasks/lib/make_ready
--- @include tasks/lib/finalize_task
local message = KEYS[1] .. 'a2a:message:' .. ARG.message
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
if redis.call('EXISTS', message) == 1 then return 1 end

local task = load_record(ARG.id)
local wait = task and get_waits().get(task)
local condition = wait and get_waits().open_conditions(task, wait, 'signal', ARG.signal)[1]
if not condition or wait.is_node then return 0 end
redis.call('SET', message, ARG.id, 'PX', ARG.keep_ms)
get_waits().answer(task, wait, condition, '{"value":' .. ARG.value .. '}')
flush_changes()
return 1
