--[[
tasks/spawn: creates the child of a running task, unless an earlier call or run has done so.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  request   who asks for which child, see tasks/lib/spawn
ARGV[2]  on_full   as in tasks/enqueue and tasks/enqueue_shedding
ARGV[3...] groups  one group of one task, as in tasks/enqueue

Returns  what these two return, or, with nothing changed:
         {"stale"}          the claim is no longer held
         {"hole"}           an earlier write of the run is missing
         {"cancelled"}      the parent is being cancelled
         {"different", id}  the key belongs to this child, which has another name or other arguments
         or {"elsewhere"}: pass on the outbox to the child's shard, and make the same call there;
           see tasks/lib/spawn
]]
--- @include lib/read_only
--- @include tasks/lib/spawn
--- @include tasks/lib/create_tasks
local function spawn(shedder)
  local answer = spawn_child(ARG.request, function()
    return read_only_error(ARG.on_full)
      or create_tasks(ARG.on_full, read_groups(ARGV, ARG_INDEX.groups), shedder)
  end)
  return answer
end
if not string.find(ARG.on_full, '^shed') then return spawn() end

-- Only shedding ends other tasks, so other calls do not pay for defining these libraries.
--- @include tasks/lib/finalize_task
--- @include tasks/lib/shed
local answer = spawn(shed_for_room)
flush_changes()
return answer
