--[[
voter/accept: accepts a state and promises the writer's next ballot: the second phase.

KEYS[1]  root           the prefix of a voter's keys
ARGV[1]  id             of the voter that the caller means
ARGV[2]  group          the id of its group
ARGV[3]  generation     of the caller's configuration
ARGV[4]  configuration  JSON
ARGV[5]  name           of the register
ARGV[6]  ballot         46 digits
ARGV[7]  next_ballot    a higher one
ARGV[8]  state          the encoded register

Returns  {'ok', 1 if other writers wait or else 0}, {'rejected'} after a higher promise,
         or a refusal, see lib/voter
]]
--- @include lib/voter

local refusal = check_identity()
if refusal then
  return refusal
end

local key, ballot, state = register_key(ARGV[5]), ARGV[6], ARGV[8]
local promised, accepted, version, contended =
  unpack(redis.call('HMGET', key, 'promised', 'accepted', 'version', 'contended'))
if ballot == accepted then
  return {'ok', 0}
end
if ballot < (promised or '') then
  return {'rejected'}
end

if not accepted then
  redis.call('ZADD', registers_key, 0, ARGV[5])
end
if version and redis.call('HEXISTS', key, 'committed') == 0 then
  redis.call('HSET', key, 'committed', redis.call('HGET', key, 'state'))
end
contended = tonumber(contended) or 0
redis.call('HSET', key, 'promised', ARGV[7], 'accepted', ballot, 'state', state,
  'contended', math.max(contended - 1, 0))
return {'ok', math.min(contended, 1)}
