--[[
lib/work_budget: counts how much more a call may do before it leaves the rest to the next one.

The unit is one command with the Lua around it, 3 to 6 microseconds. Copying COMMAND_BYTES counts as one.
]]
local budget, COMMAND_BYTES = 500, 512
