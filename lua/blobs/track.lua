--[[
blobs/track: registers a blob before upload, so that blobs/sweep finds it once its task is gone.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the blob name, which begins with the task ID
ARGV[2]  hold_ms   how long to keep the blob if its task does not exist yet

Returns  always 1
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now from lib/clock

local FIRST_CHECK_MS = 10000
local KEEP_MS = 60000
local id = string.sub(ARG.name, 1, LENGTH.ID)
local hold_ms = tonumber(ARG.hold_ms)
if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then
  hold_ms = KEEP_MS
  -- The task exists, so the blob may be its result. Accept the blob even at maxmemory, or the task
  -- would have to run again. After this no-op write, Redis allows the script's later writes.
  redis.call('PERSIST', KEYS[1] .. 'lease')
end
local is_new = redis.call('ZADD', KEYS[1] .. 'blobs', now + FIRST_CHECK_MS, ARG.name) == 1
-- blobs/lib/purge uses this count to tell which tasks have blobs.
if is_new then redis.pcall('HINCRBY', KEYS[1] .. 'blob-counts', id, 1) end
redis.call('HSET', KEYS[1] .. 'blob-holds', ARG.name, string.format('%.0f', now + hold_ms))
local journal = KEYS[1] .. 'journal:' .. id
-- If the task has restarted with continue_as_new, list the blob in its journal. blobs/sweep assumes
-- that unlisted blobs date from before the restart, and treats them as unused.
if redis.pcall('HGET', journal, 'continued') then
  redis.pcall('HSET', journal, 'b:' .. ARG.name, 1)
end
return 1
