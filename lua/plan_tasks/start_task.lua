--[[
plan_tasks/start_task: creates the task for a plan item, unless the item already has a task.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      the plan name
ARGV[2]  item      the item ID
ARGV[3]  replaces  space-separated IDs of tasks that may be replaced if they have ended
ARGV[4]  entry     the new task's ID and details, in the format of plan_tasks/lib/item_tasks
ARGV[5]  order_version  the plan's `order_version` field ("" if unset), read before the caller
                        decided that the item is ready. It reveals later changes to dependencies
ARGV[6]  own_ttl   "1" if the user chose the result TTL, or "" to delete the result with the plan
ARGV[7]  tenant    the task's tenant, or ""
ARGV[8]  spawn     a spawn request (see journal/lib/spawn) if the caller is a running task, else ""
ARGV[9]  on_full   what to do if the queue is full, as in tasks/enqueue
ARGV[10...] groups  the task to create, in the format of tasks/enqueue. It must have no unique key

Returns  the reply of tasks/enqueue or tasks/spawn, or one of these if nothing was changed:
         {"started", id}  the item already has the task `id`
         {"no-plan"}      the plan was deleted
         {"no-item"}      the item was removed after the caller read it
         {"reordered"}    `order_version` has changed, so the item may no longer be ready
         the error CANNOTORDER <why>, if a limit cannot guarantee to run the task in order (see
         limits/lib/ordered_keys)
]]
--- @once
--- @guard use_reserve_if_asked from lib/reserve
--- @import now from lib/clock
--- @import read_only_error from lib/read_only
--- @import spawn_child from journal/lib/spawn
--- @import refuse_start, remember_task, store_item_task from plan_tasks/lib/item_tasks
--- @import create_tasks, read_groups from tasks/lib/create_tasks

local refused = refuse_start(ARG.plan, ARG.item, ARG.replaces, ARG.entry)
  or read_only_error(ARG.on_full)
if refused then return refused end
local order_version = redis.call('HGET', KEYS[1] .. 'plan:' .. ARG.plan, 'order_version') or ''
if order_version ~= ARG.order_version then return { 'reordered' } end
local groups = read_groups(ARGV, ARG_INDEX.groups)

local function create_item_task()
  return create_tasks(ARG.on_full, groups)
end

local answer = ARG.spawn == '' and create_item_task() or spawn_child(ARG.spawn, create_item_task)
if groups[1].refusal then
  return redis.error_reply('CANNOTORDER ' .. string.sub(groups[1].refusal, 2))
end
if answer[1] == 'ok' and answer[2] == ENQUEUED.CREATED then
  if ARG.own_ttl == '' then remember_task(ARG.plan, string.sub(ARG.entry, 1, LENGTH.ID)) end
  if ARG.tenant ~= '' then redis.call('HSET', KEYS[1] .. 'plan:' .. ARG.plan, 'has_tenant', 1) end
  store_item_task(ARG.plan, ARG.item, ARG.entry, now)
end
return answer
