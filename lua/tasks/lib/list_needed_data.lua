--[[
tasks/lib/list_needed_data: lets a retained task's arguments or journal be deleted when memory is low.

tasks/lib/spare_data keeps streams of tasks whose data may be deleted, one stream for each
record lifetime. If a flow or another task still needs a record, its lifetime is unknown. Such a
task is added to the ten-day stream.

Many of these records are deleted long before the ten days are over, which leaves stale entries. To
remove them, the stream is scanned a little at a time. STRING spare-cursor:<kind> stores the scan
position.
]]
--- @import list_spare, spare_key from tasks/lib/spare_data

local function unlist_gone_tasks(kind, period_s, amount)
  local key = spare_key(kind, period_s)
  local cursor_key = KEYS[1] .. 'spare-cursor:' .. kind
  local cursor = redis.call('MGET', cursor_key)[1] or '-'
  local entries = redis.pcall('XRANGE', key, cursor, '+', 'COUNT', amount)
  for _, entry in ipairs(entries) do
    local is_gone = redis.call('EXISTS', KEYS[1] .. 't:' .. entry[2][2]) == 0
    if is_gone then redis.call('XDEL', key, entry[1]) end
  end
  redis.call('SET', cursor_key, #entries == amount and entries[amount][1] or '-', 'EX', period_s)
end

-- Registers a task's data as deletable when Redis is low on memory. Use this if a flow or
-- another task still needs the task's record, which may then outlive the result TTL, `kept_ms`.
local function list_spare_of_needed(kind, id, kept_ms)
  local PERIOD_S = 864000
  local SEARCH_EVERY = 10
  -- The number of entries to scan after every SEARCH_EVERY additions. It must exceed SEARCH_EVERY,
  -- so that the scan keeps up with the stream's growth.
  local SEARCHED = 30
  if kept_ms > 1000 * PERIOD_S then return list_spare(kind, id, kept_ms) end
  list_spare(kind, id, 1000 * PERIOD_S)
  local length = tonumber(redis.pcall('XLEN', spare_key(kind, PERIOD_S)))
  if length and length % SEARCH_EVERY == 0 then unlist_gone_tasks(kind, PERIOD_S, SEARCHED) end
end

return { list_spare_of_needed = list_spare_of_needed }
