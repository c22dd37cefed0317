--[[
plan_tasks/lib/item_events: records what happens to a plan's items, for a lead that waits for them.

STREAM plan-events:<plan> keeps the newest events. The only field of an entry is `event`, with the
value "<item> <kind> <agent>", which a JSON list of blockers may follow. The agent is "" if it is
unknown, or if a worker ran the task. See PlanEvent in coordq/coordination/plans/model.py for the
kinds.
]]
local item_events = {}

function item_events.add(plan_name, item_event)
  local EVENTS_KEPT = 1000
  local events_key = KEYS[1] .. 'plan-events:' .. plan_name
  redis.pcall('XADD', events_key, 'MAXLEN', '~', EVENTS_KEPT, '*', 'event', item_event)
end

-- Adds an event if `item_task` is the current task of a plan's item. `holder` is its claimant.
function item_events.add_for_task(item_task, event_kind, holder, blockers_json)
  local plan_name = string.match(item_task.options, ' ' .. OPTION.PLAN .. '=(%S+)')
  if not plan_name then return end
  local item_tasks = KEYS[1] .. 'plan-item-tasks:' .. plan_name
  local item_id = redis.pcall('HGET', item_tasks, 'item-of:' .. item_task.id)
  if type(item_id) ~= 'string' then return end
  -- An outside agent claims as "<name>:<nonce>", and only the name of a worker's child has a slash.
  local is_agent = holder ~= '-' and not string.find(holder, '/', 1, true)
  local words = { item_id, event_kind, is_agent and string.match(holder, '^[^:]*') or '' }
  words[#words + 1] = blockers_json
  item_events.add(plan_name, table.concat(words, ' '))
end

return item_events
