--[[
bus/purge_dead_letters: deletes dead letters.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] ids     up to 500

Returns  how many were deleted
]]
--- @once
-- A full Redis allows this first write, and then all others: it frees memory.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
return redis.call('XDEL', KEYS[1] .. 'bus:dead', unpack(ARGV))
