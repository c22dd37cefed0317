--[[
tasks/get_checkpoints: returns what tasks have stored in earlier runs.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...]         ids, at most 500

Returns  {{field, text, ...}, ...}  per id the HASH of lib/checkpoints; {} when there is none
]]
local all = {}
for i = 1, #ARGV do all[i] = redis.call('HGETALL', KEYS[1] .. 'checkpoint:' .. ARGV[i]) end
return all
