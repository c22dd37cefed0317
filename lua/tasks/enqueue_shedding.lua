--[[
tasks/enqueue_shedding: enqueues tasks, and drops (sheds) less urgent tasks if the queue is full.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  on_full   "shed", or "shed-now" if the other shards are known to be full too (see
                   tasks/lib/admission). "!" may be appended, as in tasks/enqueue
ARGV[2...] groups  the tasks to create, in the format of tasks/enqueue

Returns  {"ok", s1, s2, ...}  as in tasks/enqueue. ENQUEUED.NO_ROOM may also mean that this call
                              reached its limit of about 15 shed tasks, and should be repeated

A shed task becomes a dead letter with the reason "shed". Tasks are shed until the new task fits,
starting with the newest task of the least urgent list. The script examines the first 50 and the
last 150 ready lists of the queue. Tasks that wait for a limit also take up room, and are shed
before other tasks of the same priority. Up to 100 of them are examined.
]]
--- @guard replica_error from durability/lib/require_replica
--- @import read_only_error from lib/read_only
--- @import create_tasks, read_groups, reply_if_created from tasks/lib/create_tasks
--- @import flush_changes from tasks/lib/finalize_task
--- @import shed_for_room from tasks/lib/shed

local groups = read_groups(ARGV, ARG_INDEX.groups, true)
local refused = read_only_error(ARG.on_full)
if refused then return reply_if_created(groups) or refused end
local answer = create_tasks(ARG.on_full, groups, shed_for_room)
flush_changes()
return answer
