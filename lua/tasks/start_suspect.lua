--[[
tasks/start_suspect: records that a suspect runs, and whether other suspects run beside it.

A worker calls this before it starts a suspect. It calls it again if the suspect ran alone, and
another one is about to start. Only a crash of a suspect that runs alone can make it a dead letter.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the claim, as "<task ID>|<fencing token>"
ARGV[2]  alone     "1" if no other suspect of the worker runs, and otherwise "0"

Returns  1 on success, or 0 if the claim is no longer held and nothing was changed

See tasks/lib/release_claim.
]]
--- @import now_text from lib/clock
--- @import add_flag, has_flag, load_record, remove_flag, runs_under from tasks/lib/record
--- @import save_record from tasks/lib/record

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
local task = redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member)
  and load_record(string.sub(ARG.member, 1, LENGTH.ID))
if not runs_under(task, ARG.member) then return 0 end
if has_flag(task, FLAG.WAS_PUT_BACK) and not has_flag(task, FLAG.STARTED_SUSPECT) then
  redis.pcall('HSET', KEYS[1] .. 'put-backs:' .. task.id, 'started_ms', now_text)
end
add_flag(task, FLAG.STARTED_SUSPECT)
if ARG.alone == '1' then
  remove_flag(task, FLAG.NOT_ALONE)
else
  add_flag(task, FLAG.NOT_ALONE)
end
save_record(task)
return 1
