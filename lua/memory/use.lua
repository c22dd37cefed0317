--[[
memory/use: filters out stale search results, and counts the remaining ones as used.
Call it only on shard 0.

A client searches the agents' memory in its local index, or in the cold store (the external
archive). Both can be out of date. So the client passes its results to this script, which drops the
entries that have since been forgotten, been replaced or expired.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  nonce       a unique ID for this call, so that a retry counts nothing twice. Pass '' to
                     check the results without counting them as used.
ARGV[2]  limit       the maximum number of results to return
ARGV[3]  superseded  1 to include entries that a newer entry has replaced, or 0 to leave them out
ARGV[4]  tiers       the storage tiers to include, separated by spaces, such as "hot warm"
ARGV[5...] results   up to 50 search results, best first. Each is three values: the entry's ID,
                     version and tier.

Returns  the results that are still valid, in their original order, as {{id, state}, ...}. `state`
         is the entry's current metadata (see memory/lib/memory). It is '' if the entry was found in
         the cold store, but Redis has lost its metadata.
]]
--- @import now, now_us from lib/clock
--- @import memory/lib/memory as memory

local nonce = ARG.nonce
local limit = tonumber(ARG.limit)
local rows = {}
local counts = nonce ~= '' and not memory.earlier_result(nonce)
if counts then memory.keep_result(nonce, 0) end
for at = ARG_INDEX.results, #ARGV, 3 do
  if #rows == limit then break end
  local id, version, tier = unpack(ARGV, at, at + 2)
  local state = memory.live(id)
  local is_wanted = string.find(ARG.tiers, state and state.tier or 'cold', 1, true)
  if is_wanted and tonumber(version) > memory.forgotten(id) then
    if state and (state.superseded_by == '' or ARG.superseded == '1') then
      if counts then
        state.uses = state.uses + 1
        state.used_ms = now
        memory.write(id, state)
        memory.review(id, state)
        redis.call('ZADD', memory.root .. 'warm', 'XX', memory.whole(now_us), id)
      end
      rows[#rows + 1] = { id, memory.encode(state) }
    elseif not state and tier == 'cold' then
      rows[#rows + 1] = { id, '' }
    end
  end
end
return rows
