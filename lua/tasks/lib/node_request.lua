--[[
tasks/lib/node_request: builds the request ID for a flow's approval node.

When a flow is retried, the same task asks for approval again. The request ID includes the task's
version, so that the two requests can be told apart.
]]
local function node_request(task)
  return string.format('%s-%d', task.id, task.version)
end

return { node_request = node_request }
