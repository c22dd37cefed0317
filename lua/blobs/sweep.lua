--[[
blobs/sweep: finds blobs that can be deleted because their task is gone.

A blob is a large value that is stored outside Redis. The caller deletes the returned blobs from the
blob store, and then calls blobs/forget. Until then, each blob is normally checked again every 30
seconds.

A blob is kept for a minute after its task was last seen, because a reader may just have fetched the
record. When a task restarts with continue_as_new, the blobs from before the restart count as
unused.

STRING blob-retention is the number of extra milliseconds to keep unused blobs, so that tasks
restored from a backup still find them. The default is BLOB.RETENTION_MS. It does not apply if a
user deleted the task (blobs/lib/purge). The period starts at the first check that finds the blob
unused, because the task may have lived long after the previous check.

HASH blob-holds maps each blob name to the time until which the blob must be kept. During the
retention period, the value is "0 <unused_since_ms>" instead.

HASH blob-origins maps a blob name to "<job> <tenant>", from the first check that finds the task. An
erase needs that, because the blob may outlive both the task and its line in the history.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  limit     the maximum number of blobs to check

Returns  {the number of blobs checked, the names of the blobs to delete}
]]
--- @import now from lib/clock
--- @import owner_of_blob from blobs/lib/adopt
--- @import job_of from jobs/lib/members
--- @import has_flag, load_head, load_record, option from tasks/lib/record

local CHECK_MS = 30000
-- How often to recheck an unused blob during its retention period, in case the period was
-- shortened. The interval is long because there can be many such blobs.
local RETAINED_CHECK_MS = 600000
local KEEP_MS = 60000
local index = KEYS[1] .. 'blobs'
local holds = KEYS[1] .. 'blob-holds'
local due = redis.call('ZRANGEBYSCORE', index, '-inf', now, 'LIMIT', 0, ARG.limit)
if #due == 0 then return { 0, {} } end
local retention_ms = tonumber(redis.pcall('GET', KEYS[1] .. 'blob-retention')) or BLOB.RETENTION_MS
local unused = {}

-- Returns whether an unused blob must still be kept, because it was in use recently or its
-- retention period has not ended.
local function is_held(name, id)
  local until_ms, unused_since =
    string.match(redis.call('HGET', holds, name) or '', '^(%d+) ?(%d*)$')
  if (tonumber(until_ms) or 0) > now then return true end
  if redis.pcall('SISMEMBER', KEYS[1] .. 'blobs-purged', id) == 1 then return false end
  unused_since = tonumber(unused_since) or now
  local left_ms = unused_since + retention_ms - now
  if left_ms <= 0 then return false end
  redis.call('HSET', holds, name, string.format('0 %.0f', unused_since))
  redis.call('ZADD', index, now + math.min(left_ms, RETAINED_CHECK_MS), name)
  return true
end

-- Removes an ID from SET blobs-purged if a new task has reused it, so that the new task's blobs get
-- the normal retention period.
local function forget_earlier_purge(id)
  if redis.pcall('SISMEMBER', KEYS[1] .. 'blobs-purged', id) ~= 1 then return end
  local task = load_record(id)
  if task and not has_flag(task, FLAG.PURGED) then
    redis.call('SREM', KEYS[1] .. 'blobs-purged', id)
  end
end

local function note_origin(name, id)
  local origins = KEYS[1] .. 'blob-origins'
  local task = redis.pcall('HEXISTS', origins, name) == 0 and load_head(id)
  if not task then return end
  redis.call('HSET', origins, name, job_of(task) .. ' ' .. (option(task, OPTION.TENANT) or ''))
end

-- Unused blobs must be found even at maxmemory. Starting with a deletion makes Redis accept the
-- script's later writes.
redis.call('ZREM', index, unpack(due))
for _, name in ipairs(due) do
  redis.call('ZADD', index, now + CHECK_MS, name)
  local id = owner_of_blob(name)
  local has_continued, is_of_this_round =
    unpack(redis.pcall('HMGET', KEYS[1] .. 'journal:' .. id, 'continued', 'b:' .. name))
  local is_of_earlier_round = has_continued and not is_of_this_round
  if not is_of_earlier_round and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then
    redis.call('HSET', holds, name, string.format('%.0f', now + KEEP_MS))
    forget_earlier_purge(id)
    note_origin(name, id)
  elseif not is_held(name, id) then
    unused[#unused + 1] = name
  end
end
return { #due, unused }
