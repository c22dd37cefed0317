--[[
tasks/lib/extend_result: gives a result more time than it was promised; see tasks/lib/keep_results.

tasks/lib/plain_finish does the same for plain tasks.
]]
--- @import now from lib/clock
--- @import keep_results from tasks/lib/keep_results
--- @import has_any_flag from tasks/lib/record

-- Returns the size of a task's record, `record`, and of those keys of tasks/lib/task_keys that can
-- be large after a success. The checkpoint is gone by then, and a budget has only numbers. Unread
-- signals have restarted the task instead. Returns nil if the Redis user may not measure the keys.
local function measure_task(ended, record)
  local bytes = #record
  if string.find(record, '\n@', 1, true) then
    for _, kind in ipairs({ 'p:', 'o:' }) do
      bytes = bytes + (tonumber(redis.pcall('STRLEN', KEYS[1] .. kind .. ended.id)) or 0)
    end
  end
  if not has_any_flag(ended, FLAG.HAS_JOURNAL .. FLAG.HAS_OUTPUT .. FLAG.NEEDS_OTHERS) then
    return bytes
  end
  for _, kind in ipairs({ 'journal:', 'output:', 'output-steps:', 'spawned:' }) do
    local usage = redis.pcall('MEMORY', 'USAGE', KEYS[1] .. kind .. ended.id)
    if type(usage) == 'table' then return nil end
    bytes = bytes + (usage or 0)
  end
  return bytes
end

-- Returns how long to keep a succeeded task from now on, which is at least `least_ms`. If it is
-- longer, the task's size is added to the kept results, so call this only once.
local function extend_result(ended, record, least_ms)
  local day_left_ms = tonumber(ended.since) + KEPT_RESULTS.MS - now
  if day_left_ms <= least_ms then return least_ms end
  local used_bytes = tonumber(redis.call('MGET', KEYS[1] .. 'kept-results:bytes')[1]) or 0
  local bytes = used_bytes < KEPT_RESULTS.BYTES_MAX and measure_task(ended, record)
  if not bytes then return least_ms end
  keep_results(ended.id, bytes)
  return day_left_ms
end

return { extend_result = extend_result }
