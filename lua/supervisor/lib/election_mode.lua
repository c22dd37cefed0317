--[[
supervisor/lib/election_mode: binds a shard to the consensus store that elects its leaders.

By default, supervisors elect their leader with a lease in Redis, which is called *lease mode*. A
fleet can use a separate *consensus store* instead, whose members are called *voters*.

HASH store-binding records the choice on each shard:
  id, url      identify the store; both are missing in lease mode
  epoch        the only leader epoch that may write, see supervisor/confirm_leader
  majority     the time until which a majority of the voters counts as reachable, in milliseconds
  on-minority  the leader's setting for what happens without a majority
  forced       set if an operator has made the shard writable, until there is a majority again
  unbound      when an operator last chose lease mode, in microseconds since 1970

Shard 0 keeps a copy of the fleet's settings from the store, and has three more fields:
  copying      the version of the settings for which a copy was last started
  copied       the version that was last copied completely
  announced    the URL of the store that `client.consensus` uses, even if no supervisor does
]]
--- @import BINDING_KEY from lib/epoch

-- Returns a WRONGSTORE error if the shard is bound to a store other than `id`, and otherwise nil. A
-- caller without a consensus store passes ''.
local function wrong_store_error(id)
  local store_id, store_url = unpack(redis.call('HMGET', BINDING_KEY, 'id', 'url'))
  if not store_id or store_id == id then return nil end
  return redis.error_reply('WRONGSTORE ' .. (store_url or '?'))
end

-- Returns a numeric field of HASH store-binding, or 0 if the field is missing or malformed.
local function binding_number(field)
  local number =
    tonumber(string.match(redis.call('HGET', BINDING_KEY, field) or '', '^%d+$') or '0')
  return number < 2 ^ 53 and number or 0
end

return { wrong_store_error = wrong_store_error, binding_number = binding_number }
