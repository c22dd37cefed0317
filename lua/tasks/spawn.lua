--[[
tasks/spawn: creates the child of a running task, unless an earlier call or run has done so.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  request   identifies the parent and the child; see journal/lib/spawn
ARGV[2]  on_full   what to do if the queue is full; see tasks/enqueue and tasks/enqueue_shedding
ARGV[3...] groups  the child task, in the format of tasks/enqueue

Returns  the same as tasks/enqueue or tasks/enqueue_shedding, or, if nothing was changed:
         {"stale"}          the claim is no longer held
         {"hole"}           an earlier journal write of this run is missing
         {"cancelled"}      the parent is being cancelled
         {"different", id}  the parent has already used this spawn key for the child `id`, with a
                            different name or different arguments

The reply {"elsewhere"} means that the child belongs on another shard. The caller must deliver this
shard's outbox there (see shards/lib/outbox), and then repeat the call on that shard.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import read_only_error from lib/read_only
--- @import spawn_child from journal/lib/spawn
--- @import create_tasks, read_groups from tasks/lib/create_tasks
--- @import flush_changes from tasks/lib/finalize_task
--- @import enqueue_plain from tasks/lib/plain_enqueue
--- @import shed_for_room from tasks/lib/shed

local may_have_shed = false

-- Creates the child task.
local function create_task()
  if enqueue_plain(ARGV, ARG_INDEX.groups) then return { 'ok', ENQUEUED.CREATED } end

  -- The general path. It handles every spawn that the fast path above cannot.
  local refused = read_only_error(ARG.on_full)
  if refused then return refused end
  local groups = read_groups(ARGV, ARG_INDEX.groups, true)
  if not string.find(ARG.on_full, '^shed') then return create_tasks(ARG.on_full, groups) end

  may_have_shed = true
  return create_tasks(ARG.on_full, groups, shed_for_room)
end

local answer = spawn_child(ARG.request, create_task)
if may_have_shed then flush_changes() end
return answer
