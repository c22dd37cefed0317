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
--- @include lib/make_ready
--- @include lib/finalize_task
local message = KEYS[1] .. 'a2a:message:' .. ARGV[2]
-- first, as Redis allows it at maxmemory: input lets a task end
redis.call('PERSIST', KEYS[1] .. 'lease')
if redis.call('EXISTS', message) == 1 then return 1 end

local task = load_record(ARGV[1])
local wait = task and task.state == 'p' and get_waits().get(task)
if not wait or wait.is_step or wait.kind ~= 'signal' or wait.name ~= ARGV[3] then return 0 end
redis.call('SET', message, ARGV[1], 'PX', ARGV[5])
get_waits().resume(task, wait, '{"value":' .. ARGV[4] .. '}')
flush_changes()
return 1
