--[[
plan_tasks/detach: unlinks a plan item from its started task; the task itself is not changed.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      the plan name
ARGV[2]  item      the item ID
ARGV[3]  task_id   the ID of the task to unlink. If the item now has another task, nothing happens
ARGV[4]  removed   "1" if the item was removed from the plan, or "" if it is still in the plan

Returns  1, whether or not a task was unlinked. If the fleet is read-only and `removed` is "", the
         script changes nothing and fails with the error STOPPED <who and why>.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import read_only_error from lib/read_only
--- @import forget_task from plan_tasks/lib/item_tasks
--- @import item_task_of, item_tasks_key, removed_key, starts_key from plan_tasks/lib/item_tasks

local refused = ARG.removed == '' and read_only_error()
if refused then return refused end
local REMEMBERED_S = 86400
local id, entry = item_task_of(ARG.plan, ARG.item)
if id ~= ARG.task_id then return 1 end
local key = item_tasks_key(ARG.plan)
redis.call('HDEL', key, 'item:' .. ARG.item)
forget_task(ARG.plan, id)
redis.call('ZREM', starts_key(ARG.plan), ARG.item)
if ARG.removed == '1' then
  redis.call('SET', removed_key(ARG.item, entry), '1', 'EX', REMEMBERED_S)
  redis.call('HDEL', key, 'detached:' .. ARG.item)
else
  redis.call('HSET', key, 'detached:' .. ARG.item, '1')
end
return 1
