--[[
lib/repair_counters: sets a queue's counters to what was counted.
]]
-- actual: what was counted, by counter; those that could not be counted are missing.
local function repair_counters(queue, actual)
  local _, stored = queue_token(queue)
  for i, field in ipairs({ 'ready', 'scheduled', 'running', 'bytes' }) do
    local actual_count = actual[field]
    if actual_count and tonumber(stored[i]) ~= actual_count then
      local what = string.format('%s was stored as %s, but is %.0f', field, stored[i], actual_count)
      report_problem(queue, { queue = queue, name = '-' }, what, 'corrected', function()
        redis.call('HSET', KEYS[1] .. 'queue:' .. queue, field, string.format('%.0f', actual_count))
      end)
    end
  end
end
