--[[
supervisor/get_members: returns all that is known about the fleet's workers; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

Returns  {now, {worker, heartbeat_ms, ...}, {worker, info, ...}, {field, value, ...}, expect, writable,
         read_only}
         info      JSON, as the worker sent it with its heartbeats
         field, value  all of HASH members
         expect, writable  set by an operator, see supervisor/set_fleet_policy; 0 for nothing
         read_only who made the fleet read-only, when and why, see supervisor/set_read_only; false when nobody did
]]
--- @include lib/clock
local heartbeats = redis.call('ZRANGE', KEYS[1] .. 'workers', 0, -1, 'WITHSCORES')
local infos = {}
for i = 1, #heartbeats, 2 do
  local info = redis.call('MGET', KEYS[1] .. 'worker:' .. heartbeats[i])[1]
  if info then
    infos[#infos + 1] = heartbeats[i]
    infos[#infos + 1] = info
  end
end
local policy = redis.call('HMGET', KEYS[1] .. 'policy', 'expect', 'writable')
return {
  now, heartbeats, infos, redis.call('HGETALL', KEYS[1] .. 'members'), tonumber(policy[1] or '0') or 0,
  tonumber(policy[2] or '0') or 0, redis.call('GET', KEYS[1] .. 'read-only'),
}
