--[[
history/trim: deletes up to 100 history pages, to enforce the history's limits or free memory.

KEYS[1]  root      prefix of every key of the shard

Returns  the number of deleted pages; call again until it is 0
]]
--- @import maintain_history from history/lib/maintain

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
return maintain_history()
