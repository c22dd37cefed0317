--[[
blobs/sweep: checks the blobs that are due, and returns those whose task is gone.

A blob is kept for a minute after its task was last seen, for readers that have just read the
record. Every blob is due again after half a minute, also one that is returned: it stays tracked
until blobs/forget. A task that has continued as new counts as gone for its earlier blobs.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  limit     how many blobs are checked at most

Returns  {how many were checked, {name, ...}}
]]
--- @include lib/clock
local CHECK_MS = 30000
local KEEP_MS = 60000
local index = KEYS[1] .. 'blobs'
local holds = KEYS[1] .. 'blob-holds'
local due = redis.call('ZRANGEBYSCORE', index, '-inf', now, 'LIMIT', 0, ARG.limit)
local unused = {}
-- After a deletion Redis lets a script write although it is full, and blobs must still be deleted
-- then.
if #due > 0 then redis.call('ZREM', index, unpack(due)) end
for _, name in ipairs(due) do
  redis.call('ZADD', index, now + CHECK_MS, name)
  local id = string.sub(name, 1, LENGTH.ID)
  local has_continued, is_of_this_round =
    unpack(redis.pcall('HMGET', KEYS[1] .. 'journal:' .. id, 'continued', 'b:' .. name))
  local is_of_earlier_round = has_continued and not is_of_this_round
  if not is_of_earlier_round and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then
    redis.call('HSET', holds, name, string.format('%.0f', now + KEEP_MS))
  elseif (tonumber(redis.call('HGET', holds, name)) or 0) <= now then
    unused[#unused + 1] = name
  end
end
return { #due, unused }
