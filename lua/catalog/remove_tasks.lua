--[[
catalog/remove_tasks: removes up to 40 task declarations of an agent version that no worker runs.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  version   a digest of the agent's task declarations
ARGV[2...] names   the names of the tasks

Returns  1 on success, or 0 if nothing was removed because a worker still runs this version
]]
--- @import catalog/lib/versions as catalog

if catalog.is_live(ARG.version) then return 0 end
for i = ARG_INDEX.names, #ARGV do
  catalog.remove(ARG.version, ARGV[i])
end
return 1
