--[[
memory/promote: moves an archived (cold) memory entry back into Redis's warm tier.
Call it only on shard 0.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  epoch       the leader's epoch
ARGV[2]  id          the entry ID
ARGV[3]  version     the entry's version as the caller read it, to detect concurrent changes
ARGV[4]  body        the entry's content, data and author, as JSON
ARGV[5]  embedder    the name of the embedder that computed `vector`, or '' if there is no vector
ARGV[6]  vector      the entry's packed embedding vectors, or '' if it has none

Returns  1 if the entry was promoted; 0 if it has changed or would exceed memory.limit()
]]
--- @import now_us from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import memory/lib/memory as memory

local stale = stale_epoch_error(ARG.epoch)
if stale then return stale end
local root = memory.root
local id = ARG.id
local state = memory.read(id)
if not state or state.tier ~= 'cold' or state.version ~= tonumber(ARG.version) then return 0 end
-- Skip the promotion if the entry would exceed the size limit. Other entries are moved out of Redis
-- only later, so until then the entry would take up Redis memory that tasks need.
local is_in_redis = state.bytes > 0
if not is_in_redis and not memory.fits(#ARG.body + #ARG.vector, 1) then return 0 end
-- stylua: ignore
redis.call(
  'HSET', root .. 'entry:' .. id,
  'body', ARG.body,
  'embedder', ARG.embedder,
  'vector', ARG.vector
)
redis.call('ZADD', root .. 'warm', memory.whole(now_us), id)
redis.call('ZADD', root .. 'indexed', 0, id)
redis.call('ZREM', root .. 'review', id)
state.tier = 'warm'
state.bytes = #ARG.body + #ARG.vector
memory.update(id, state, true)
return 1
