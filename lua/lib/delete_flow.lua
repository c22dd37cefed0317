--[[
lib/delete_flow: deletes a flow with all its tasks, a page a call.

A task that something outside the flow needs goes later, see lib/retention.
]]
--- @include lib/finalize_task
-- limit: how many tasks to delete. Returns "more", "done" (also when there is no such flow), or the state
-- that does not allow it; and how many tasks were deleted.
local function delete_flow_page(flow, limit)
  local key = KEYS[1] .. 'flow:' .. flow
  local state = redis.call('HGET', key, 'state')
  if state == 'running' or state == 'retrying' then return state, 0 end
  local ids = redis.call('LRANGE', key .. ':ids', -limit, -1)
  -- from now on it needs its tasks no more, and starting or retrying it is refused
  if state then redis.call('HSET', key, 'state', 'swept') end
  for _, id in ipairs(ids) do get_retention().delete(id, { left_flow = true }) end
  flush_changes()
  if state and #ids == limit then
    redis.call('LTRIM', key .. ':ids', 0, -limit - 1)
    return 'more', #ids
  end
  redis.call('UNLINK', key, key .. ':ids', key .. ':graph', KEYS[1] .. 'children:' .. flow)
  redis.call('ZREM', KEYS[1] .. 'flows', flow)
  redis.call('ZREM', KEYS[1] .. 'flows:open', flow)
  redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
  redis.call('SREM', KEYS[1] .. 'flows:staged', flow)
  return 'done', #ids
end
