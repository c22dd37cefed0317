--[[
limits/lib/checks: tracks how many more checks of tenants and limits a call may make.

Each check costs about eight commands. This budget is separate from lib/work, so that a call can
still claim after it has handled many due timers.
]]
local left = 48

local function checks_left()
  return left
end

local function spend_checks(amount)
  left = left - amount
end

return { checks_left = checks_left, spend_checks = spend_checks }
