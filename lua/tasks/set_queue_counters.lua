--[[
tasks/set_queue_counters: corrects a queue's counters with the totals from tasks/count_queue_page.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" for any other caller
ARGV[2]  mode      "repair" to correct wrong counters, or "look" to only report them
ARGV[3]  queue     the queue name
ARGV[4]  token     the fingerprint of the queue's counters that tasks/count_queue_page returned
ARGV[5]  ready     the number of ready tasks
ARGV[6]  scheduled the number of scheduled tasks
ARGV[7]  running   the number of running tasks
ARGV[8]  bytes     the size of the ready and scheduled tasks

Returns  {1, problems}, where `problems` has the queue name and a description for each wrong counter
         {0, {}} if the queue has changed since it was counted, so nothing was corrected
]]
--- @import stale_epoch_error from lib/epoch
--- @import queue_token from tasks/lib/count_queue
--- @import begin_audit, findings from tasks/lib/repair
--- @import repair_counters from tasks/lib/repair_counters

local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
begin_audit(ARG.epoch, ARG.mode)
local token = queue_token(ARG.queue)
if token ~= ARG.token then return { 0, {} } end
repair_counters(ARG.queue, {
  ready = tonumber(ARG.ready),
  scheduled = tonumber(ARG.scheduled),
  running = tonumber(ARG.running),
  bytes = tonumber(ARG.bytes),
})
return { 1, findings }
