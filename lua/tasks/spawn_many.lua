--[[
tasks/spawn_many: creates children of a running task in order, stopping at the first rejection.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] spawns  up to 20 sets of tasks/spawn arguments, in the order of their serial numbers (see
                   journal/lib/writes). All children must belong to this shard, and on_full must not
                   be "shed"

Returns  the IDs of the children that this call or an earlier call has spawned, in order. If the
         list is too short, pass the next spawn to tasks/spawn to learn why it was rejected.

The script must stop at a rejection, because duplicates are detected by comparing with the latest
stored serial number. If spawn 3 were rejected and spawn 4 stored, a retry of spawn 3 would look
like a duplicate.
]]
--- @import read_only_error from lib/read_only
--- @import spawn_child from journal/lib/spawn
--- @import create_tasks, read_groups from tasks/lib/create_tasks
--- @import enqueue_plain from tasks/lib/plain_enqueue

local SPAWN_FIELDS = 13
local ids = {}
for at = ARG_INDEX.spawns, #ARGV, SPAWN_FIELDS do
  local request, mode = ARGV[at], ARGV[at + 1]
  local values = { unpack(ARGV, at + 2, at + SPAWN_FIELDS - 1) }
  -- Use pcall, so that the children created so far are returned even after an error.
  local _, _, child_id = pcall(spawn_child, request, function()
    if enqueue_plain(values, 1) then return { 'ok', ENQUEUED.CREATED } end
    return read_only_error(mode) or create_tasks(mode, read_groups(values, 1, true))
  end)
  if not child_id then break end
  ids[#ids + 1] = child_id
end
return ids
