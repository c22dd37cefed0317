--[[
supervisor/get_leader_reports: returns the latest status reports of the leader's services.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1...] services  the names of the services

Returns  a list with each service's report as JSON, or nil for a service that has no report
]]
local keys = {}
for i, service in ipairs(ARGV) do
  keys[i] = KEYS[1] .. 'report:' .. service
end
return redis.call('MGET', unpack(keys))
