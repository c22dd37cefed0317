--[[
tasks/lib/wake_snoozed: ends a task's snooze early, on whichever shard the task is.
]]
--- @import now from lib/clock
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import add_markers from tasks/lib/ready_lists
--- @import has_ended, load_record from tasks/lib/record

local function wake_snoozed(id)
  if is_on_other_shard(id) then return send_to_shard(id, 'wake-driver', id) end
  local task = load_record(id)
  if not task or has_ended(task) then return end
  redis.call('ZADD', KEYS[1] .. 'due', now, DUE.END_SNOOZE .. id)
  add_markers(task.queue, '*', 1)
end

return { wake_snoozed = wake_snoozed }
