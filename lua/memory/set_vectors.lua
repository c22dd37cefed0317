--[[
memory/set_vectors: stores embedding vectors for memory entries whose content is in Redis.
Call it only on shard 0.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  embedder    the embedder's name
ARGV[2...] vectors   the ID and the packed vector of each of up to 50 entries

Returns  0 on success. If the vectors would exceed the memory limit, stores nothing and returns that
         limit in bytes
]]
--- @import memory/lib/memory as memory

if not memory.fits(#table.concat(ARGV), 0) then return memory.limit() end
for at = ARG_INDEX.vectors, #ARGV, 2 do
  local id, vector = ARGV[at], ARGV[at + 1]
  local key = memory.root .. 'entry:' .. id
  local state = memory.live(id)
  if state and redis.pcall('HEXISTS', key, 'body') == 1 then
    redis.call('HSET', key, 'embedder', ARG.embedder, 'vector', vector)
    state.bytes = redis.call('HSTRLEN', key, 'body') + #vector
    memory.update(id, state, true)
  end
end
return 0
