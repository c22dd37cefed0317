--[[
plan_tasks/get: returns the tasks that were started for items of a plan, with their states.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      the plan name
ARGV[2...] items   at most 100 item IDs

Returns  a list with {item, entry, outcome, status, progress, due_ms, cost} for each started item
         entry     the task's ID, name and other details, see plan_tasks/lib/item_tasks
         outcome   the outcome that was stored with the plan when the task ended
         status    the first bytes of the task's record
         progress  the task's progress report
         due_ms    when a delayed task becomes ready
         cost      the units that the task and its descendants have spent

A value that does not exist is returned as "".
]]
--- @import item_task_of, item_tasks_key from plan_tasks/lib/item_tasks

local function text_of(value)
  return type(value) == 'string' and value or ''
end

local reply = {}
for i = ARG_INDEX.items, #ARGV do
  local id, entry = item_task_of(ARG.plan, ARGV[i])
  if id then
    reply[#reply + 1] = {
      ARGV[i],
      entry,
      text_of(redis.call('HGET', item_tasks_key(ARG.plan), id)),
      text_of(redis.pcall('GETRANGE', KEYS[1] .. 't:' .. id, 0, 400)),
      text_of(redis.pcall('GET', KEYS[1] .. 'progress:' .. id)),
      text_of(redis.pcall('ZSCORE', KEYS[1] .. 'due', id)),
      text_of(redis.call('HGET', item_tasks_key(ARG.plan), 'cost:' .. id)),
    }
  end
end
return reply
