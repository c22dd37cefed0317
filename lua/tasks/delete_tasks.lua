--[[
tasks/delete_tasks: deletes tasks that have ended, with all their data.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] ids     up to 500 task IDs

Returns  {deleted, kept}
         deleted   the number of deleted tasks. Unfinished tasks are skipped
         kept      two values for each task that cannot be deleted yet: its ID, and a description of
                   the flow or task that still needs it (see tasks/lib/retention)
]]
--- @once
--- @import purge_blobs from blobs/lib/purge
--- @import flush_changes from tasks/lib/finalize_task
--- @import has_ended, has_flag, load_record from tasks/lib/record
--- @import tasks/lib/retention as retention

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
local deleted = 0
local kept = {}
for _, id in ipairs(ARGV) do
  local task = load_record(id)
  local ended = task and has_ended(task) and not has_flag(task, FLAG.PURGED)
  if ended or redis.call('ZSCORE', KEYS[1] .. 'dead', id) then
    purge_blobs(id)
    local holder = retention.delete(id, { keep_listed = true })
    if holder then
      kept[#kept + 1] = id
      kept[#kept + 1] = holder
    else
      deleted = deleted + 1
    end
  end
end
flush_changes()
return { deleted, kept }
