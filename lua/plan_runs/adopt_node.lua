--[[
plan_runs/adopt_node: makes a node of an item's staged flow the child of the task that starts it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  spawn     the request of tasks/lib/spawn, with the node as the child

Returns  {"ok", ...}, or the refusals of tasks/spawn
]]
--- @include tasks/lib/spawn
local answer = spawn_child(ARG.spawn, function()
  return { 'ok' }
end)
return answer
