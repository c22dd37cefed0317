--[[
durability/lib/ratings: says which replicas are near, and which are ignored for a while.

Only the mode "auto" ignores replicas. A replica's rating is 0 if it is near. Otherwise it is the
time in ms until which the replica is ignored, because it is far away or has lagged. A replica
without a rating is waited for while clients measure its distance.

The field `ratings` of HASH meta stores them as "<address>@<rating>", separated by spaces.
]]
--- @include lib/clock
-- Returns the ratings that still apply, by address. `info` is the text of INFO replication.
local function read_ratings(text, info)
  local ratings = {}
  for address, digits in string.gmatch(text, '(%S*)@(%d+)') do
    local rating = tonumber(digits)
    local is_connected = string.find(info, address, 1, true)
    if rating > now or (rating == 0 and is_connected) then ratings[address] = rating end
  end
  return ratings
end

local function is_ignored(ratings, address)
  return (ratings[address] or 0) > 0
end
