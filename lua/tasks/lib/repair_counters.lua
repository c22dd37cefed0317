--[[
tasks/lib/repair_counters: corrects a queue's stored counters after its tasks were recounted.
]]
--- @import report_problem from tasks/lib/repair

-- Corrects a queue's stored counters. `actual` maps counter names to their true values, where those
-- are known.
--
-- Waiting and suspended tasks cannot be counted per queue. So those two counters are corrected only
-- if the whole shard has no such tasks, and the true value must be 0.
local function repair_counters(queue, actual)
  local fields = { 'ready', 'scheduled', 'running', 'bytes', 'waiting', 'suspended' }
  local stored = redis.call('HMGET', KEYS[1] .. 'queue:' .. queue, unpack(fields))
  if
    redis.call('EXISTS', KEYS[1] .. 'waiting', KEYS[1] .. 'flows:open', KEYS[1] .. 'flows:staged')
    == 0
  then
    actual.waiting = 0
    actual.suspended = 0
  end
  for i, field in ipairs(fields) do
    stored[i] = stored[i] or '0'
    local actual_count = actual[field]
    if actual_count and tonumber(stored[i]) ~= actual_count then
      local what = string.format('%s was stored as %s, but is %.0f', field, stored[i], actual_count)
      report_problem(queue, { queue = queue, name = '-' }, what, 'corrected', function()
        redis.call('HSET', KEYS[1] .. 'queue:' .. queue, field, string.format('%.0f', actual_count))
      end)
    end
  end
end

return { repair_counters = repair_counters }
