--[[
bus/purge_dead_letters: deletes dead letters.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] ids     the stream entry IDs of up to 500 dead letters

Returns  how many were deleted
]]
--- @once
--- @import delete_dead_letters from bus/lib/dead_letter_index

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
-- The script must run on a full Redis, because it helps to free memory.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
return delete_dead_letters(ARGV)
