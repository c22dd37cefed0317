--[[
voter/commit: records a committed state for reads, and publishes its version to watchers.

The channel has the name of the register's key. No decision depends on this script.

KEYS[1]  root           the prefix of a voter's keys
ARGV[1]  id             of the voter that the caller means
ARGV[2]  group          the id of its group
ARGV[3]  generation     of the caller's configuration
ARGV[4]  configuration  JSON
ARGV[5]  name           of the register
ARGV[6]  version        of the state
ARGV[7]  state          the encoded register, which a quorum has accepted

Returns  {'ok'}
         or a refusal, see lib/voter
]]
--- @include lib/voter

local refusal = check_identity()
if refusal then
  return refusal
end

local key, version, state = register_key(ARGV[5]), tonumber(ARGV[6]), ARGV[7]
local known = tonumber(redis.call('HGET', key, 'version')) or 0
if version < known or version == 0 then
  return {'ok'}
end

if version > known then
  -- first: a server without memory refuses a script only at its first write
  redis.call('HSET', key, 'version', ARGV[6])
  redis.call('ZADD', registers_key, 0, ARGV[5])
  redis.pcall('PUBLISH', key, ARGV[6])
end
if state == redis.call('HGET', key, 'state') then
  redis.call('HDEL', key, 'committed')
elseif version > known then
  redis.call('HSET', key, 'committed', state)
end
return {'ok'}
