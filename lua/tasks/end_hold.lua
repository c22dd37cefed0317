--[[
tasks/end_hold: clears a task's held status once a worker's code has matched its journal.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the claim, as "<task ID>|<fencing token>"

Returns  1 on success, or 0 if the worker has lost the claim
]]
--- @import tasks/lib/hold as hold
--- @import has_flag, load_record, runs_under, save_record from tasks/lib/record

local task = load_record(string.sub(ARG.member, 1, LENGTH.ID))
if not runs_under(task, ARG.member) then return 0 end
if has_flag(task, FLAG.HELD) then
  hold.leave(task) -- The first write of hold.leave needs no memory, so this works at maxmemory.
  save_record(task)
end
return 1
