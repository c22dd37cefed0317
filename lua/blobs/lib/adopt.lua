--[[
blobs/lib/adopt: keeps a blob for another task than the one after which it is named.

A client names a blob after the id of its call. If that call replaces the holder of a unique key,
no task ever has this id. HASH blob-owners then has the id of the holder, by the name of the blob.
]]
-- Returns the id of the task that a blob belongs to.
local function owner_of_blob(name)
  local owner = redis.pcall('HGET', KEYS[1] .. 'blob-owners', name)
  return type(owner) == 'string' and owner or string.sub(name, 1, LENGTH.ID)
end

-- Counts one blob less for a task; see blobs/lib/purge.
local function uncount_blob(id)
  local blobs_left = tonumber(redis.pcall('HINCRBY', KEYS[1] .. 'blob-counts', id, -1)) or 0
  if blobs_left > 0 then return end
  redis.pcall('HDEL', KEYS[1] .. 'blob-counts', id)
  redis.pcall('SREM', KEYS[1] .. 'blobs-purged', id)
end

-- Makes a task the owner of the blob that `args` refer to, if they do.
local function adopt_blob(id, args)
  local name = string.match(args, '^{ "$blob":"([^"]+)"')
  if not name then return end
  uncount_blob(owner_of_blob(name))
  redis.call('HSET', KEYS[1] .. 'blob-owners', name, id)
  redis.call('HINCRBY', KEYS[1] .. 'blob-counts', id, 1)
end
