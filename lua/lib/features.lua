--[[
lib/features: lets a later feature take part in the changes of the tasks that it owns.

This is the only module that every layer may import although it knows later ones, like
coordq/base/features.py. So far, plans are the only owner. An owner has these hooks:

  on_put_back(task, what)            the task will run again. `what` is its event
  on_lost_claim(task, what, worker)  the task was taken from its worker; see tasks/lib/release_claim
  on_approval(task)                  the task has begun to wait for an approval
  on_blockers(task, member, blockers, are_new, kept_ms)
                                     the progress of the claim `member` has a JSON list of blockers
  on_end(task, state)                the task is about to get its final state

on_put_back and on_end may change `task`, whose record is written afterwards.

The bus hears of the end of a durable listener's task, of a cancel that reaches a session, and of
the timer DUE.SESSION.
]]
--- @import end_delivery from bus/lib/await_task
--- @import add_item_cost, add_run_cost from plan_tasks/lib/item_cost
--- @import plan_tasks/lib/plan_hooks as plan_hooks
--- @import cancel_session, check_timeout from sessions/lib/session

-- Returns whether a task was started by its owner, which chose its shard and reads its result.
-- `spec` is the task's spec line, or the options in it.
local function is_started_by_owner(spec)
  return string.find(spec, ' ' .. OPTION.PLAN .. '=', 1, true) ~= nil
end

-- Returns whether a task is a placeholder that its owner claims through tasks/claim_one.
local function is_claimed_by_id(task)
  return task.name == PLAN_TASK.ITEM
end

-- Calls the hook with this name, if the task has an owner.
local function notify_owner(hook, task, ...)
  local is_of_plan = task.name == PLAN_TASK.DRIVER
    or string.find(task.options, ' [' .. OPTION.PLAN .. OPTION.PLAN_TASKS .. ']=')
  if is_of_plan then plan_hooks[hook](task, ...) end
end

-- Tells the owners of a task what its run has just added to the bills; see jobs/lib/bills.
local function add_owner_cost(report, cost)
  if report.plan_tasks then add_run_cost(report, cost) end
end

local function notify_bus_of_end(task_id, delivery)
  end_delivery(task_id, delivery)
end

local function close_cancelled_session(id)
  cancel_session(id)
end

local function check_session_timeout(id)
  check_timeout(id)
end

-- Returns the function that applies an owner's kind of entry in shards/lib/outbox.
local function outbox_handler(kind)
  if kind == 'end-delivery' then return end_delivery end
  return kind == 'item-cost' and add_item_cost
end

return {
  is_started_by_owner = is_started_by_owner,
  is_claimed_by_id = is_claimed_by_id,
  notify_owner = notify_owner,
  add_owner_cost = add_owner_cost,
  notify_bus_of_end = notify_bus_of_end,
  close_cancelled_session = close_cancelled_session,
  check_session_timeout = check_session_timeout,
  outbox_handler = outbox_handler,
}
