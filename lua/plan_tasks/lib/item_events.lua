--[[
plan_tasks/lib/item_events: records what happens to a plan's items, for a lead that waits for them.

STREAM plan-events:<plan> keeps the newest events. The only field of an entry is `event`, with the
value "<item> <kind> <agent>". The agent is "" if it is unknown, or if a worker ran the task. See
PlanEvent in coordq/coordination/plans/model.py for the kinds.
]]
local item_events = {}

function item_events.add(plan, event)
  local EVENTS_KEPT = 1000
  local key = KEYS[1] .. 'plan-events:' .. plan
  redis.pcall('XADD', key, 'MAXLEN', '~', EVENTS_KEPT, '*', 'event', event)
end

-- Adds an event for the item of a task, unless another task has replaced that task.
function item_events.add_for_task(plan, task_id, kind, claimant)
  local item = redis.pcall('HGET', KEYS[1] .. 'plan-item-tasks:' .. plan, 'item-of:' .. task_id)
  if type(item) ~= 'string' then return end
  -- An outside agent claims as "<name>:<nonce>", and only the name of a worker's child has a slash.
  local agent = string.match(claimant or '', '^[^/:]+') or ''
  if agent == '-' or string.find(claimant or '', '/', 1, true) then agent = '' end
  item_events.add(plan, item .. ' ' .. kind .. ' ' .. agent)
end
