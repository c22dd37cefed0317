--[[
journal/lib/spending: charges a run's spending to its quotas and budgets.

A run reports its total spending along with its other writes. See journal/lib/writes for the format.
]]
-- Records the spending total that a run sent along with a write, even if the run has lost its
-- lease. Returns {cap, spent} for each budget in `write.owners`. See journal/lib/writes.
local function record_write_spending(write)
  local budgets = {}
  if write.total then
    --- @include limits/lib/charge_spending
    charge_spending(write.member, write.tokens)
  end
  if write.owners ~= '' then
    --- @include limits/lib/update_budget
    for owner in string.gmatch(write.owners, '[^,]+') do
      budgets[#budgets + 1] = update_budget(owner, write.total and write.member or '', write.total)
    end
  end
  return budgets
end
