--[[
tasks/promote_due: makes due tasks ready and ends overdue ones, also when nobody claims.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for a caller that does not lead

Returns  {handled, next_due_ms}
         handled      how many due members were handled, see lib/work
         next_due_ms  from now until something is due, 0 when something is, -1 when nothing is
                      scheduled
]]
--- @include lib/epoch
--- @include tasks/lib/finalize_task
--- @include tasks/lib/promote
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- fails here if somebody else's data is in the way, and not when tasks have left due
redis.call('ZCARD', KEYS[1] .. 'lease')
local next_due, done = promote()
flush_changes()
return { done, next_due and math.max(0, math.ceil(next_due - now)) or -1 }
