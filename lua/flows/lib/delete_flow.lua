--[[
flows/lib/delete_flow: deletes a flow with all its tasks, one page per call.

A task that is still needed outside the flow is deleted later; see tasks/lib/retention.
]]
--- @import flush_changes from tasks/lib/finalize_task
--- @import tasks/lib/retention as retention

-- Deletes the extra graph and edge keys that flows/stage_page creates when many tasks are added to
-- a running flow.
local function delete_keys_of_additions(flow, key)
  for _, field in ipairs(redis.call('HKEYS', key)) do
    local prefix, id = string.match(field, '^(%l:)(.*)$')
    if prefix == FLOW_FIELD.MERGED then
      redis.call('UNLINK', KEYS[1] .. 'flow:' .. id .. ':graph')
    elseif prefix == FLOW_FIELD.STAGED_EDGES then
      redis.call('UNLINK', KEYS[1] .. 'staged-edges:' .. flow .. ':' .. id)
    end
  end
end

-- Deletes up to `limit` tasks, and calls the optional `on_delete` with each task ID. Returns a
-- status and the number of deleted tasks. The status is "more", "done" (even if there is no such
-- flow), or the flow's state if that state forbids deletion.
local function delete_flow_page(flow, limit, on_delete)
  local key = KEYS[1] .. 'flow:' .. flow
  local state = redis.call('HGET', key, 'state')
  if state == 'running' or state == 'retrying' then return state, 0 end
  local ids = redis.call('LRANGE', key .. ':ids', -limit, -1)
  -- Mark the flow as being deleted ('swept'). Such a flow no longer keeps its tasks' records alive,
  -- and cannot be started or retried.
  if state then redis.call('HSET', key, 'state', 'swept') end
  -- Limit the bytes per call, because Redis frees strings synchronously.
  local BYTES_MAX, deleted, bytes = 2 ^ 20, 0, 0
  while deleted < #ids and not (state and bytes >= BYTES_MAX) do
    local id = ids[#ids - deleted]
    for _, name in ipairs({ 'p:', 'o:' }) do
      bytes = bytes + (tonumber(redis.pcall('STRLEN', KEYS[1] .. name .. id)) or 0)
    end
    retention.delete(id, { left_flow = true })
    if on_delete then on_delete(id) end
    deleted = deleted + 1
  end
  flush_changes()
  if state and (#ids == limit or deleted < #ids) then
    redis.call('LTRIM', key .. ':ids', 0, -deleted - 1)
    return 'more', deleted
  end
  delete_keys_of_additions(flow, key)
  redis.call('UNLINK', key, key .. ':ids', key .. ':graph', KEYS[1] .. 'children:' .. flow)
  -- Nobody can read the stream of the flow's job any more. jobs/lib/review_logs deletes the rest.
  redis.call('UNLINK', KEYS[1] .. 'job-log:' .. flow)
  redis.call('ZREM', KEYS[1] .. 'job-logs', flow)
  redis.call('ZREM', KEYS[1] .. 'flows', flow)
  redis.call('ZREM', KEYS[1] .. 'flows:open', flow)
  redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
  redis.call('SREM', KEYS[1] .. 'flows:staged', flow)
  return 'done', #ids
end

return { delete_flow_page = delete_flow_page }
