--[[
catalog/remove_tasks: removes up to 40 tasks of a version that no worker runs.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  version   the digest of what the agent declared
ARGV[2...] names   the names of the tasks

Returns  1, or 0 if a worker runs the version: then nothing was changed
]]
--- @include catalog/lib/versions
if catalog.is_live(ARG.version) then return 0 end
for i = ARG_INDEX.names, #ARGV do
  catalog.remove(ARG.version, ARGV[i])
end
return 1
