--[[
flows/lib/unfinished_flow_tasks: counts the tasks of a flow that have not ended.
]]
-- Counts those from `first` to `last` in the order of the flow. A task whose end was propagated before, flag z,
-- counts as ended. Also returns how many records are gone or cannot be read.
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
    elseif
      not string.find('sfc', task.state, 1, true) and not has_flag(task, FLAG.END_PROPAGATED)
    then
      open = open + 1
    end
  end
  return open, lost
end

-- Returns a text that changes whenever a task of the flow ends or is added, or the flow is retried; "" unless it runs.
local function flow_token(flow)
  local facts =
    redis.pcall('HMGET', KEYS[1] .. 'flow:' .. flow, 'state', 'left', 'total', 'retried', 'firing')
  if facts[1] ~= 'running' or facts[5] then return '' end
  return table.concat({ facts[2] or '-', facts[3] or '-', facts[4] or '-' }, ',')
end
