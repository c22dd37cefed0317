--[[
memory/expire: removes the metadata of up to 50 expired memory entries.
Call it only on shard 0.

KEYS[1]  root        prefix of every key of the shard

Returns  the number of entries removed. If it is 50, call again, because more may remain.
]]
--- @import memory/lib/memory as memory

return memory.expire(50)
