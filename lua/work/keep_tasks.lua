--[[
work/keep_tasks: keeps the records of tasks for a running task that waits for them, see lib/retention.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim of the task that waits
ARGV[2...]         ids, at most 500; those without a record are skipped

Returns  1 they are kept, 0 the claim is no longer held: nothing was changed
]]
--- @include lib/clock
--- @include lib/record
--- @include lib/event
--- @include lib/queue
--- @include lib/ready_lists
--- @include lib/checkpoints
--- @include lib/retention
-- first, as Redis allows it at maxmemory: running tasks must be able to finish
redis.call('PERSIST', KEYS[1] .. 'lease')
local holder = redis.call('ZSCORE', KEYS[1] .. 'lease', ARGV[1]) and load_record(string.sub(ARGV[1], 1, 22))
if not holder then return 0 end
for i = 2, #ARGV do get_retention().need(holder, ARGV[i], false) end
return 1
