--[[
voter/list_registers: returns a page of the names of registers, in the order of their bytes.

KEYS[1]  root           the prefix of a voter's keys
ARGV[1]  id             of the voter that the caller means
ARGV[2]  group          the id of its group
ARGV[3]  generation     of the caller's configuration
ARGV[4]  configuration  JSON
ARGV[5]  from           the lower bound, as for ZRANGEBYLEX
ARGV[6]  to             the upper bound
ARGV[7]  limit          the most names to return

Returns  {'ok', {name, ...}}
         or a refusal, see lib/voter
]]
--- @include lib/voter

local refusal = check_identity()
if refusal then
  return refusal
end
return {'ok', redis.call('ZRANGEBYLEX', registers_key, ARGV[5], ARGV[6], 'LIMIT', 0, ARGV[7])}
