--[[
tasks/delete_tasks: deletes tasks that have ended, with all that belongs to them.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] ids     at most 500

Returns  {deleted, {id, holder, ...}}
         deleted   how many; tasks that have not ended stay
         holder    the unfinished flow or task, in words, for which that task is kept; see
                   tasks/lib/retention
]]
--- @once
--- @include tasks/lib/finalize_task
--- @include blobs/lib/purge
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
local deleted = 0
local kept = {}
for _, id in ipairs(ARGV) do
  local task = load_record(id)
  local ended = task and has_ended(task) and not has_flag(task, FLAG.PURGED)
  if ended or redis.call('ZSCORE', KEYS[1] .. 'dead', id) then
    purge_blobs(id)
    local holder = get_retention().delete(id, { keep_listed = true })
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
