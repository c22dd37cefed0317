--[[
plan_tasks/lib/plan_hooks: keeps a plan up to date with its tasks, in the calls that change them.

lib/features describes the hooks, and calls them for the task of an item, its descendants, and the
task that runs the plan.

coordq/coordination/plans/tasks/calls.py parses the string that `on_end` writes.
]]
--- @import now from lib/clock
--- @import plan_tasks/lib/item_events as item_events
--- @import item_tasks_key from plan_tasks/lib/item_tasks
--- @import note_plan_change from plan_tasks/lib/plan_changed
--- @import add_flag, has_flag, option from tasks/lib/record

local plan_hooks = {}

function plan_hooks.on_put_back(task, what)
  -- When an item crashes the worker that also runs the plan, the crash counts against both tasks.
  -- Over a long plan, these crashes would add up and make the plan's task a dead letter.
  if what == 'snoozed' and task.name == PLAN_TASK.DRIVER then task.crashes = 0 end
  -- A claim snoozes when its agent releases it with a delay.
  local kind = what == 'snoozed' and task.name == PLAN_TASK.ITEM and 'released' or what
  if kind == 'released' or kind == 'retrying' then
    item_events.add_for_task(task, kind, task.worker)
  end
end

function plan_hooks.on_lost_claim(task, what, worker)
  item_events.add_for_task(task, what == 'released' and 'released' or 'lost', worker)
end

function plan_hooks.on_approval(task)
  item_events.add_for_task(task, 'blocked', '-')
end

-- Tells the lead of a plan about blockers, unless this claim has just reported the same ones.
function plan_hooks.on_blockers(task, member, blockers, are_new, kept_ms)
  if not option(task, OPTION.PLAN) then return end
  local key = KEYS[1] .. 'blocked-claim:' .. task.id
  local is_other_claim = redis.call('SET', key, member, 'GET', 'PX', kept_ms) ~= member
  if is_other_claim or are_new then
    item_events.add_for_task(task, 'blocked', task.worker, blockers)
  end
end

-- Stores a task's final state and worker in the plan that started it, because the task's own record
-- will expire; see plan_tasks/lib/item_tasks. If a running task has succeeded, its duration is also
-- stored, for the plan's forecasts.
function plan_hooks.on_end(task, state)
  local plan, id = option(task, OPTION.PLAN), task.id
  local key = plan and item_tasks_key(plan)
  if not key or redis.pcall('HEXISTS', key, id) ~= 1 then return end
  redis.pcall('HSET', key, id, state .. ' ' .. (task.worker or '-'))
  -- Mark the plan as updated, so that the leading supervisor takes a snapshot of it even if no
  -- client has the plan open.
  if redis.pcall('HEXISTS', KEYS[1] .. 'plan:' .. plan, 'updated') == 1 then
    redis.pcall('HSET', KEYS[1] .. 'plan:' .. plan, 'updated', string.format('%.0f', now))
  end
  note_plan_change(plan)
  local kinds = { [STATE.SUCCEEDED] = 'done', [STATE.FAILED] = 'failed' }
  -- An unclaimed placeholder is cancelled when its item is reopened, which is no news for a lead.
  local is_unclaimed = task.name == PLAN_TASK.ITEM and task.state ~= STATE.RUNNING
  if kinds[state] or not is_unclaimed then
    item_events.add_for_task(task, kinds[state] or 'cancelled', task.worker or '-')
  end
  if state ~= STATE.SUCCEEDED or task.state ~= STATE.RUNNING then return end
  -- Prevent a rewind of the task (see journal/rewind), because the plan now counts its item as
  -- done.
  if has_flag(task, FLAG.HAS_JOURNAL) then add_flag(task, FLAG.OUTCOME_USED) end
  redis.pcall('HINCRBY', KEYS[1] .. 'task-durations', task.name .. ':n', 1)
  local duration_ms = string.format('%.0f', now - task.since)
  redis.pcall('HINCRBY', KEYS[1] .. 'task-durations', task.name .. ':ms', duration_ms)
end

return plan_hooks
