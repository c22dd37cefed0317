--[[
limits/spend: books what a run has spent against the limits of its task.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the run; it counts also when its claim is lost
ARGV[2]  total     units that the run has spent so far; only what exceeds its earlier totals is
                   booked

Returns  1
]]
--- @include limits/lib/book_spending
book_spending(ARG.member, tonumber(ARG.total))
return 1
