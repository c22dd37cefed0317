--[[
voter/read: returns a register and promises nothing, so it disturbs no writer.

KEYS[1]  root           the prefix of a voter's keys
ARGV[1]  id             of the voter that the caller means
ARGV[2]  group          the id of its group
ARGV[3]  generation     of the caller's configuration
ARGV[4]  configuration  JSON
ARGV[5]  name           of the register
ARGV[6]  known          a version that the caller has; -1 for none

Returns  {'ok', promised, accepted, state, committed}; all '' if nothing is newer than `known`
         or a refusal, see lib/voter
]]
--- @include lib/voter

local refusal = check_identity()
if refusal then
  return refusal
end

local key = register_key(ARGV[5])
local version = tonumber(redis.call('HGET', key, 'version'))
if version and version <= tonumber(ARGV[6]) and redis.call('HEXISTS', key, 'committed') == 0 then
  return {'ok', '', '', '', ''}
end
return describe_register(key)
