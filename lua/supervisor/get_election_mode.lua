--[[
supervisor/get_election_mode: returns the consensus store that elects the leader, if any.

KEYS[1]  root      prefix of every key of the shard

Returns  {id, url, has_majority, unbound_us, copying, copied, now_ms}
         `id` and `url` identify the store, and are "" if the leader is elected in Redis.
         `has_majority` is 1 if a majority of the store's members was recently reachable, else 0.
         The next three values are fields that supervisor/lib/election_mode describes.
]]
--- @import now from lib/clock
--- @import BINDING_KEY from lib/epoch
--- @import binding_number from supervisor/lib/election_mode

local store_id, store_url = unpack(redis.call('HMGET', BINDING_KEY, 'id', 'url'))
return {
  store_id or '',
  store_url or '',
  binding_number('majority') > now and 1 or 0,
  binding_number('unbound'),
  binding_number('copying'),
  binding_number('copied'),
  now,
}
