--[[
limits/update_budget: charges spending to a task's budget, and returns that budget.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the ID of the task that owns the budget
ARGV[2]  field     the run that reports spending, as "<task ID>|<fencing token>". It may be a run of
                   the owner or of a descendant. A listener's run is "@<run>". Pass "" to only read
                   the budget, or "keep" to keep it for `units` milliseconds.
ARGV[3]  units     the run's total spending so far; only the increase is charged
ARGV[4]  confirmed for a listener, the total that Redis has confirmed; see limits/lib/run_totals

Returns  the budget's cap and the amount spent, as the strings {cap, spent}. Returns {} if the task
         does not exist or has no budget.

See limits/lib/budget. The task's record, and with it the budget, is kept for as long as any of the
task's descendants can run; see journal/lib/spawn.
]]
--- @import update_budget from limits/lib/update_budget

return update_budget(ARG.id, ARG.field, tonumber(ARG.units), tonumber(ARG.confirmed))
