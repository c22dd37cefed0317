--[[
tasks/start_suspect: records that a task suspected of crashing workers begins to run alone.

A worker runs such tasks one at a time. A crash counts against the task only after this call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the claim, as "<task ID>|<fencing token>"

Returns  1 on success, or 0 if the claim is no longer held and nothing was changed

See tasks/lib/release_claim.
]]
--- @include tasks/lib/record
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
local task = redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member)
  and load_record(string.sub(ARG.member, 1, LENGTH.ID))
if not runs_under(task, ARG.member) then return 0 end
if remove_flag(task, FLAG.WAITING_SUSPECT) then
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
end
return 1
