--[[
blobs/lib/purge: marks a task's blobs for early removal when a user deletes the task.

The marked blobs are removed without waiting for their retention period to end.

  HASH blob-counts  task ID -> number of blobs, so that only tasks with blobs are marked as purged
  SET blobs-purged  the IDs of deleted tasks, until blobs/forget removes their last blob
]]
local function purge_blobs(id)
  if redis.pcall('HEXISTS', KEYS[1] .. 'blob-counts', id) == 1 then
    redis.pcall('SADD', KEYS[1] .. 'blobs-purged', id)
  end
end

return { purge_blobs = purge_blobs }
