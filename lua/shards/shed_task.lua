--[[
shards/shed_task: makes room for an urgent task in a full queue by dropping a less urgent task.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     the queue name
ARGV[2]  list      the ready list of the more urgent task, as in tasks/enqueue

Returns  1   a task was dropped
         0   this shard has no less urgent task
         -1  the script found only stale entries in the ready lists, so the caller should call again
]]
--- @once
--- @import flush_changes from tasks/lib/finalize_task
--- @import shed_less_urgent from tasks/lib/shed

local freed = shed_less_urgent({ queue = ARG.queue, list = ARG.list })
if not freed then return freed == nil and -1 or 0 end
flush_changes()
return 1
