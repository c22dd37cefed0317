--[[
flows/lib/unfinished_flow_tasks: counts the tasks of a flow that have not ended.
]]
--- @import has_ended, has_flag, parse_record from tasks/lib/record

-- Counts a flow's unfinished tasks at the indexes `first` to `last`. A requeued task is left out if
-- the flow has already counted its earlier end. Also returns how many records are missing or
-- unreadable.
local function count_unfinished(flow, first, last)
  local open, lost = 0, 0
  local keys = redis.call('LRANGE', KEYS[1] .. 'flow:' .. flow .. ':ids', first, last)
  for i, id in ipairs(keys) do
    keys[i] = KEYS[1] .. 't:' .. id
  end
  for _, text in ipairs(#keys > 0 and redis.call('MGET', unpack(keys)) or {}) do
    local task = text and parse_record(text)
    if not task then
      lost = lost + 1
    elseif not has_ended(task) and not has_flag(task, FLAG.END_PROPAGATED) then
      open = open + 1
    end
  end
  return open, lost
end

-- Returns a token for detecting that a flow has changed while its tasks were being counted. The
-- token changes whenever a task ends or is added, or the flow is retried. Returns "" if the flow is
-- not running, or a retry is still in progress (`firing`).
local function flow_token(flow)
  local state, left, total, retried, firing = unpack(
    redis.pcall('HMGET', KEYS[1] .. 'flow:' .. flow, 'state', 'left', 'total', 'retried', 'firing')
  )
  if state ~= 'running' or firing then return '' end
  return table.concat({ left or '-', total or '-', retried or '-' }, ',')
end

return { count_unfinished = count_unfinished, flow_token = flow_token }
