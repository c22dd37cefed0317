--[[
plan_tasks/lib/plan_changed: notifies the task that runs a plan that the plan has changed.

That task, the plan's driver, keeps no state. Once it has started all ready items, it snoozes: its
run ends, and it is scheduled for later. It is woken early when the plan is edited or an item's task
ends. HASH plan:<plan> has these fields for it:

  driver             the id of the last task that has run the plan, which may be on any shard
  driver_tenant      that task's tenant, or ""
  driver_has_budget  1 if that task has a budget, else 0
  changes            counts the edits and the item tasks that have ended
  sleeper            the ID of the driver to wake at the next change. It is set just before the
                     driver snoozes, and deleted when the driver is woken
]]
--- @import wake_snoozed from tasks/lib/wake_snoozed

local function note_plan_change(plan_name)
  local plan_key = KEYS[1] .. 'plan:' .. plan_name
  local driver, sleeper = unpack(redis.pcall('HMGET', plan_key, 'driver', 'sleeper'))
  if not driver then return end
  redis.pcall('HINCRBY', plan_key, 'changes', 1)
  if not sleeper then return end
  redis.call('HDEL', plan_key, 'sleeper')
  wake_snoozed(sleeper)
end

return { note_plan_change = note_plan_change }
