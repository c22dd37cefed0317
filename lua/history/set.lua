--[[
history/set: sets the limits of the task history. Call history/trim afterwards to enforce them.

KEYS[1]  root        prefix of every key of the shard

ARGV[1...] settings  alternating names and values. The names are max_tasks, max_age_ms and
                     max_bytes.

Returns  always 1
]]
--- @once
--- @import HISTORY_KEY from history/lib/pages

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
if #ARGV > 0 then redis.call('HSET', HISTORY_KEY .. ':settings', unpack(ARGV)) end
return 1
