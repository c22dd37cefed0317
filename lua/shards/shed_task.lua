--[[
shards/shed_task: sheds one task of a full queue for a more urgent one of any shard.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     its name
ARGV[2]  list      of the more urgent task, as in tasks/enqueue
ARGV[3]  nonce     the same after a lost reply

Returns  1   a task was shed, by this call or an earlier one
         0   no task here is less urgent
         -1  it has only removed outdated entries: call again
]]
--- @include tasks/lib/ready_lists
--- @include tasks/lib/ready_index
--- @include tasks/lib/finalize_task
--- @include tasks/lib/shed
local REMEMBERED_MS = 60000
local nonce_key = KEYS[1] .. 'shed-nonce:' .. ARG.nonce
if redis.call('EXISTS', nonce_key) == 1 then return 1 end
local freed = shed_less_urgent({ queue = ARG.queue, list = ARG.list })
if not freed then return freed == nil and -1 or 0 end
redis.call('SET', nonce_key, 1, 'PX', REMEMBERED_MS)
flush_changes()
return 1
