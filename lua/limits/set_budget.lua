--[[
limits/set_budget: sets the cap of a task's budget.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the ID of the task that owns the budget
ARGV[2]  cap       the new cap, in units

Returns  the budget's new cap and the amount spent, as the strings {cap, spent}. Returns {} if the
         task does not exist or has no budget.
]]
--- @once
--- @guard use_reserve_if_asked from lib/reserve
--- @import update_budget from limits/lib/update_budget

return update_budget(ARG.id, 'cap', tonumber(ARG.cap))
