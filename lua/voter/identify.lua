--[[
voter/identify: returns the identity of a voter, and can give an id to a server that has none.

An id alone makes no voter: it counts only once a configuration names it.

KEYS[1]  root    the prefix of a voter's keys
ARGV[1]  new_id  random, and never used again; '' to change nothing

Returns  {id, configuration}, '' for what it does not have
]]
local key = KEYS[1] .. 'identity'
if ARGV[1] ~= '' then
  redis.call('HSETNX', key, 'id', ARGV[1])
end
local own = redis.call('HMGET', key, 'id', 'configuration')
return {own[1] or '', own[2] or ''}
