--[[
voter/mark_contended: asks the next writers of a register to pause, so that others get a turn.

KEYS[1]  root           the prefix of a voter's keys
ARGV[1]  id             of the voter that the caller means
ARGV[2]  group          the id of its group
ARGV[3]  generation     of the caller's configuration
ARGV[4]  configuration  JSON
ARGV[5]  name           of the register
ARGV[6]  writes         how many of them

Returns  {'ok'}
         or a refusal, see lib/voter
]]
--- @include lib/voter

local refusal = check_identity()
if refusal then
  return refusal
end

local key = register_key(ARGV[5])
local contended = tonumber(redis.call('HGET', key, 'contended'))
-- each write costs a sync of the disk, so the mark is renewed only when half of it is used
if contended and 2 * contended < tonumber(ARGV[6]) then
  redis.call('HSET', key, 'contended', ARGV[6])
end
return {'ok'}
