--[[
tasks/lib/remove_edge: removes a dependency between two tasks.

LIST children:<id> has an *edge* for each task that waits for task <id>; see flows/lib/edge_rules.
]]
local NO_EDGE = string.rep('0', LENGTH.ID) .. EDGE_ON.ALWAYS .. EDGE_POLICY.IGNORE

-- Removes a dependency from the parent's list by overwriting it with a placeholder. Deleting the
-- entry would shift the list's indexes, and flows/lib/propagate_completion may have saved a
-- position in the list.
local function remove_edge(parent_id, edge)
  local at = redis.call('LPOS', KEYS[1] .. 'children:' .. parent_id, edge, 'RANK', -1)
  if at then redis.call('LSET', KEYS[1] .. 'children:' .. parent_id, at, NO_EDGE) end
end

return { NO_EDGE = NO_EDGE, remove_edge = remove_edge }
