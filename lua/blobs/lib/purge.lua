--[[
blobs/lib/purge: exempts the blobs of a task that a user deletes from the blob retention.

  HASH blob-counts  how many blobs each task has, so that tasks without any leave no mark
  SET blobs-purged  the deleted tasks, until blobs/forget has seen their last blob
]]
local function purge_blobs(id)
  if redis.pcall('HEXISTS', KEYS[1] .. 'blob-counts', id) == 1 then
    redis.pcall('SADD', KEYS[1] .. 'blobs-purged', id)
  end
end
