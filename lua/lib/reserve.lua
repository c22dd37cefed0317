--[[
lib/reserve: lets running tasks keep writing when Redis is at maxmemory.

Without this, producers would take every byte that becomes free. Tasks that spawn or publish could
then never finish, and the backlog would never drain.

After an OOM error, the client calls engine/make_room to check that memory use is below
FILL_LEVEL.RESERVE. If it is, the client retries the script with KEYS[1] repeated as an extra key.
That key tells this module to allow the writes.
]]
local function use_reserve_if_asked()
  if #KEYS == 1 or KEYS[#KEYS] ~= KEYS[1] then return end
  -- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
  redis.call('PERSIST', table.remove(KEYS))
end

return { use_reserve_if_asked = use_reserve_if_asked }
