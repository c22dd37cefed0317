--[[
tasks/promote_due: fires due timers, such as delays and timeouts, even if no worker is claiming.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" for any other caller

Returns  {handled, next_due_ms}
         handled      the number of timers fired, which the work budget (lib/work) limits
         next_due_ms  the time until the next timer, 0 if a timer is already due, or -1 if there are
                      no timers
]]
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import flush_changes from tasks/lib/finalize_task
--- @import promote from tasks/lib/promote

local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- If the key has the wrong type, fail now, before any task has left ZSET due.
redis.call('ZCARD', KEYS[1] .. 'lease')
local next_due, done = promote()
flush_changes()
return { done, next_due and math.max(0, math.ceil(next_due - now)) or -1 }
