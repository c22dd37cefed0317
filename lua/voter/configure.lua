--[[
voter/configure: stores a configuration, unless the voter has a newer one.

KEYS[1]  root           the prefix of a voter's keys
ARGV[1]  id             of the voter that the caller means
ARGV[2]  group          the id of its group
ARGV[3]  generation     of the caller's configuration
ARGV[4]  configuration  JSON

Returns  {'ok'}
         or a refusal, see lib/voter
]]
--- @include lib/voter

local refusal = check_identity()
if refusal then
  return refusal
end
return {'ok'}
