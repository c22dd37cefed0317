--[[
durability/lib/ratings: says which replicas are near, and which are ignored for a while.

Only the mode "auto" ignores replicas. A replica's rating is 0 if it is near. Otherwise it is the
time in ms until which the replica is ignored, because it is far away or has lagged. A replica
without a rating is waited for while clients measure its distance.

The field `ratings` of HASH meta stores them as "<address>@<rating>", separated by spaces.
]]
--- @import now from lib/clock

-- Returns the ratings that still apply, by address. `replication` is the text of INFO replication.
local function read_ratings(text, replication)
  local ratings = {}
  for address, digits in string.gmatch(text or '', '(%S*)@(%d+)') do
    local rating = tonumber(digits)
    local is_connected = string.find(replication, address, 1, true)
    if rating > now or (rating == 0 and is_connected) then ratings[address] = rating end
  end
  return ratings
end

-- Returns whether a stored text has only near replicas, and `ratings` no longer has one as near.
local function were_all_near_until_now(text, ratings)
  local has_changed = false
  for address, digits in string.gmatch(text or '', '(%S*)@(%d+)') do
    if digits ~= '0' then return false end
    has_changed = has_changed or ratings[address] ~= 0
  end
  return has_changed
end

-- Rates the addresses in a text, unless they have a rating. So a near replica stays near, and a
-- busy primary does not end the waiting.
local function add_ratings(ratings, addresses, rating)
  for address in string.gmatch(addresses, '%S+') do
    ratings[address] = ratings[address] or rating
  end
end

local function encode_ratings(ratings)
  local entries = {}
  for address, rating in pairs(ratings) do
    entries[#entries + 1] = string.format('%s@%.0f', address, rating)
  end
  return table.concat(entries, ' ')
end

local function is_ignored(ratings, address)
  return (ratings[address] or 0) > 0
end

local function without_ignored(ratings, addresses)
  local others = {}
  for _, address in ipairs(addresses) do
    if not is_ignored(ratings, address) then others[#others + 1] = address end
  end
  return others
end

return {
  read_ratings = read_ratings,
  were_all_near_until_now = were_all_near_until_now,
  add_ratings = add_ratings,
  encode_ratings = encode_ratings,
  is_ignored = is_ignored,
  without_ignored = without_ignored,
}
