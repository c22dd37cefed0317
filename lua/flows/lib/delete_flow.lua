--[[
flows/lib/delete_flow: deletes a flow with all its tasks, a page a call.

A task that something outside the flow needs goes later, see tasks/lib/retention.
]]
--- @include tasks/lib/finalize_task
-- Deletes the graphs and edges that large additions have left in keys of their own.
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

-- Deletes up to `limit` tasks. Returns "more", "done" (also when there is no such flow), or the
-- state that does not allow it; and how many tasks were deleted. The optional `on_delete` is called
-- with the id of each.
local function delete_flow_page(flow, limit, on_delete)
  local key = KEYS[1] .. 'flow:' .. flow
  local state = redis.call('HGET', key, 'state')
  if state == 'running' or state == 'retrying' then return state, 0 end
  local ids = redis.call('LRANGE', key .. ':ids', -limit, -1)
  -- from now on it needs its tasks no more, and starting or retrying it is refused
  if state then redis.call('HSET', key, 'state', 'swept') end
  local BYTES_MAX, deleted, bytes = 2 ^ 20, 0, 0 -- Redis frees a large string at once
  while deleted < #ids and not (state and bytes >= BYTES_MAX) do
    local id = ids[#ids - deleted]
    for _, name in ipairs({ 'p:', 'o:' }) do
      bytes = bytes + (tonumber(redis.pcall('STRLEN', KEYS[1] .. name .. id)) or 0)
    end
    get_retention().delete(id, { left_flow = true })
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
  redis.call('ZREM', KEYS[1] .. 'flows', flow)
  redis.call('ZREM', KEYS[1] .. 'flows:open', flow)
  redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
  redis.call('SREM', KEYS[1] .. 'flows:staged', flow)
  return 'done', #ids
end
