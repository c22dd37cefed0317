--[[
limits/update_budget: books spending against a task's budget or sets its cap, and returns both.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task that was given the budget, as its OPTION.BUDGET
ARGV[2]  field     "cap"; or "id|fence", a run of this task or of a descendant; or "" to change
                   nothing
ARGV[3]  units     the cap; or what the run has spent so far, of which only what exceeds its earlier
                   totals is booked

Returns  {cap, spent}  as text
         {}            there is no such task, or it has no budget

See limits/lib/budget. Each descendant needs the task, so the budget lives as long as one of them
can run: see tasks/lib/spawn.
]]
--- @include tasks/lib/record
--- @include limits/lib/budget
local task = load_record(ARG.id)
local key = KEYS[1] .. 'budget:' .. ARG.id
if not task or not option(task, OPTION.BUDGET) then return {} end
if ARG.field ~= '' then
  -- This must work on a full Redis, which allows this first write and then all later ones.
  redis.call('PERSIST', KEYS[1] .. 'lease')
  local flags = task.flags
  local units = tonumber(ARG.units)
  if ARG.field == 'cap' then
    set_budget_field(task, 'cap', units)
  else
    set_budget_field(
      task,
      'spent',
      (budget_field(task, 'spent') or 0) + raise_total(task, ARG.field, units)
    )
  end
  if task.flags ~= flags then
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
  end
end
local stored = redis.call('HMGET', key, 'cap', 'spent')
return { stored[1] or option(task, OPTION.BUDGET), stored[2] or '0' }
