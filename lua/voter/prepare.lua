--[[
voter/prepare: promises to accept no lower ballot: the first phase of CASPaxos.

KEYS[1]  root           the prefix of a voter's keys
ARGV[1]  id             of the voter that the caller means
ARGV[2]  group          the id of its group
ARGV[3]  generation     of the caller's configuration
ARGV[4]  configuration  JSON
ARGV[5]  name           of the register
ARGV[6]  ballot         46 digits

Returns  {'ok', promised, accepted, state, committed}, {'rejected'} after a higher promise,
         or a refusal, see lib/voter
]]
--- @include lib/voter

local refusal = check_identity()
if refusal then
  return refusal
end

local key, ballot = register_key(ARGV[5]), ARGV[6]
if ballot < (redis.call('HGET', key, 'promised') or '') then
  return {'rejected'}
end
redis.call('HSET', key, 'promised', ballot)
return describe_register(key)
