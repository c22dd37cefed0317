--[[
tasks/lib/remove_edge: removes an edge from LIST children:<id>.
]]
local NO_EDGE = string.rep('0', LENGTH.ID) .. EDGE_ON.ALWAYS .. EDGE_POLICY.IGNORE

-- The edge is overwritten and not taken out, because flows/lib/propagate_completion may be in the
-- middle of the list.
local function remove_edge(parent_id, edge)
  local at = redis.call('LPOS', KEYS[1] .. 'children:' .. parent_id, edge, 'RANK', -1)
  if at then redis.call('LSET', KEYS[1] .. 'children:' .. parent_id, at, NO_EDGE) end
end
