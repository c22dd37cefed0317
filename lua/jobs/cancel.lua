--[[
jobs/cancel: cancels a job on all shards.

KEYS[1]  root      prefix of every key of the shard that the job's ID names

ARGV[1]  job       the job's ID
ARGV[2]  reason    the reason, which is stored in the records of the job's tasks

Returns  always 1

The other shards learn of it through shards/lib/outbox. A call cancels only the first tasks of a
large job; tasks/promote_due and every claim continue that work.
]]
--- @once
--- @import cancel_job from jobs/lib/cancel_job
--- @import send_to_other_shards from shards/lib/outbox
--- @import flush_changes from tasks/lib/finalize_task

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
send_to_other_shards('cancel-job', ARG.job, ARG.reason)
cancel_job(ARG.job, ARG.reason)
flush_changes()
return 1
