--[[
tasks/spawn_many: creates children of a running task in order, up to the first that is refused.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] spawns  at most 20 times the arguments of tasks/spawn, with ascending serials in their
                   labels. The children belong to this shard, and do not shed

Returns  {id, ...}  of the first children, which this call or an earlier one has spawned. Pass the
         next one to tasks/spawn, which tells why it was refused

It cannot go on after a refusal, because a stored write makes all with lower serials count as
repeats, see journal/lib/writes.
]]
--- @include lib/read_only
--- @include tasks/lib/plain_enqueue
--- @include tasks/lib/spawn
--- @include tasks/lib/create_tasks
local SPAWN_FIELDS = 13
local ids = {}
for at = ARG_INDEX.spawns, #ARGV, SPAWN_FIELDS do
  local request, mode = ARGV[at], ARGV[at + 1]
  local values = { unpack(ARGV, at + 2, at + SPAWN_FIELDS - 1) }
  -- pcall, because the caller has to learn of the children so far
  local _, _, child_id = pcall(spawn_child, request, function()
    if enqueue_plain(values, 1) then return { 'ok', ENQUEUED.CREATED } end
    return read_only_error(mode) or create_tasks(mode, read_groups(values, 1, true))
  end)
  if not child_id then break end
  ids[#ids + 1] = child_id
end
return ids
