--[[
lib/work: tracks a call's remaining work budget, so that no call blocks Redis for long.

One unit of work is about one Redis command plus the surrounding Lua code, or 3 to 6 microseconds.
The constants in WORK (coordq/engine/codes.py) give the cost of copying bytes and of changing a
task's state.

When `work_left()` is 0 or less, callers leave the rest to a later call, through a cursor or a
member of ZSET due.
]]
local left = WORK.PER_CALL

local function work_left()
  return left
end

local function spend_work(amount)
  left = left - amount
end

-- Sets the work budget for the next phase of a call, for example to guarantee some progress.
local function set_work_left(amount)
  left = amount
end

return { work_left = work_left, spend_work = spend_work, set_work_left = set_work_left }
