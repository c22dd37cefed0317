--[[
tasks/lib/node_request: the id of the request of a flow's node that waits for an approval.

A retry of the flow asks again with the same task, whose version tells the requests apart.
]]
local function node_request(task)
  return string.format('%s-%d', task.id, task.version)
end
