--[[
blobs/lib/adopt: transfers a blob to a task other than the task it is named after.

A *blob* is a large value that is stored outside Redis. Redis holds only a JSON reference to it.

A blob name begins with the task ID that the client generated for its enqueue. If that enqueue
replaces the arguments of an existing task with the same unique key, no task ever gets the new ID.
HASH blob-owners then maps the blob name to the existing task's ID.
]]
-- Returns the id of the task that a blob belongs to.
local function owner_of_blob(name)
  local owner = redis.pcall('HGET', KEYS[1] .. 'blob-owners', name)
  return type(owner) == 'string' and owner or string.sub(name, 1, LENGTH.ID)
end

-- Decrements a task's blob count; see blobs/lib/purge.
local function uncount_blob(id)
  local blobs_left = tonumber(redis.pcall('HINCRBY', KEYS[1] .. 'blob-counts', id, -1)) or 0
  if blobs_left > 0 then return end
  redis.pcall('HDEL', KEYS[1] .. 'blob-counts', id)
  redis.pcall('SREM', KEYS[1] .. 'blobs-purged', id)
end

-- Returns the name of the blob that a stored value refers to, or nil for an ordinary value.
local function blob_name(value)
  return string.match(value, '^' .. BLOB.MARK .. '"([^"]+)"')
end

-- If `args` is a blob reference, makes the task `id` the owner of that blob.
local function adopt_blob(id, args)
  local name = blob_name(args)
  if not name then return end
  uncount_blob(owner_of_blob(name))
  redis.call('HSET', KEYS[1] .. 'blob-owners', name, id)
  redis.call('HINCRBY', KEYS[1] .. 'blob-counts', id, 1)
end

return {
  owner_of_blob = owner_of_blob,
  uncount_blob = uncount_blob,
  blob_name = blob_name,
  adopt_blob = adopt_blob,
}
