--[[
topology/get: returns the current topology, unless the caller has it already.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  known     the version that the caller has cached, or "" if it has none
ARGV[2]  known_at  when that version was set, or "" to compare only the version. The time is
                   compared too, because version numbers can repeat after Redis has lost data

Returns  {version} if the caller's copy is current, and otherwise
         {version, at_ms, who, why, text}. If no topology was ever set, the version is 0
]]
local key = KEYS[1] .. 'topology'
local version = tonumber(redis.call('HGET', key, TOPOLOGY_FIELD.VERSION) or '0') or 0
local has_same_time = ARG.known_at == '' or ARG.known_at == (redis.call('HGET', key, 'at') or '0')
if tonumber(ARG.known) == version and has_same_time then return { version } end
local at, who, why, text = unpack(redis.call('HMGET', key, 'at', 'who', 'why', 'text'))
return { version, at or '0', who or '', why or '', text or '' }
