--[[
lib/follow_up_budget: limits the work that a call does beyond what its caller has named.

Firing an edge, handling a due member, cancelling a descendant and waking a task of a limit all take from one budget,
whose unit is about one transition of a task. What is left to do when it is used up continues through a due member.
]]
local work_left = 50
