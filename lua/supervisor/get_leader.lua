--[[
supervisor/get_leader: returns the leader, and all supervisors.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

Returns  {leader, supervisors, now_ms, expired}
         leader       {name, epoch, left_ms, since_ms, settings}, or {} if there is no leader.
                      `left_ms` is the remaining lease, and `since_ms` is the time of the election
         supervisors  three values for each supervisor: its name, the time of its last call, and its
                      JSON info. Supervisors that were silent for four lease periods are omitted
         expired      the name and the time of the last call of each omitted supervisor that has
                      called within the last hour
]]
--- @import now from lib/clock
--- @import FORGOTTEN_MS, get_leader from supervisor/lib/leader

local leader = get_leader()
local current = {}
if leader then
  current = {
    leader.name,
    tonumber(leader.epoch),
    redis.call('PTTL', KEYS[1] .. 'leader'),
    tonumber(leader.since),
    leader.settings,
  }
end
local candidates = {}
local expired = {}
local supervisors = redis.call('ZRANGE', KEYS[1] .. 'supervisors', 0, -1, 'WITHSCORES')
for i = 1, #supervisors, 2 do
  -- Unlike GET, MGET treats a key of the wrong type as missing instead of failing.
  local info = redis.call('MGET', KEYS[1] .. 'supervisor:' .. supervisors[i])[1]
  if info then
    candidates[#candidates + 1] = supervisors[i]
    candidates[#candidates + 1] = tonumber(supervisors[i + 1])
    candidates[#candidates + 1] = info
  elseif now - tonumber(supervisors[i + 1]) < FORGOTTEN_MS then
    expired[#expired + 1] = supervisors[i]
    expired[#expired + 1] = tonumber(supervisors[i + 1])
  end
end
return { current, candidates, now, expired }
