--[[
lib/work: tracks a call's remaining work budget, so that no call blocks Redis for long.

One unit of work is about one Redis command plus the surrounding Lua code, or 3 to 6 microseconds.
The constants in WORK (coordq/engine/codes.py) give the cost of copying bytes and of changing a
task's state.

Other files read `work_left`, and change it only with the functions below. When it is 0 or less,
they leave the rest to a later call, through a cursor or a member of ZSET due.
]]
local work_left = WORK.PER_CALL

local function spend_work(amount)
  work_left = work_left - amount
end

-- Sets the work budget for the next phase of a call, for example to guarantee some progress.
local function set_work_left(amount)
  work_left = amount
end
