--[[
memory/read: returns the memory entries with the given IDs.
Call it only on shard 0.

KEYS[1]  root        prefix of every key of the shard

ARGV[1...] ids       at most 50 entry IDs

Returns  one row {id, state, body, vector, embedder} per ID, in order; see memory/lib/memory. A
         value that is not in Redis is ''. The reply stops once it reaches 256 KiB, so the caller
         may have to ask again for the remaining IDs.
]]
--- @import memory/lib/memory as memory

local rows = {}
local bytes = 0
for at, id in ipairs(ARGV) do
  rows[at] = memory.row(id)
  local _, _, body, vector = unpack(rows[at])
  bytes = bytes + #body + #vector
  if bytes >= LENGTH.PAGE then break end
end
return rows
