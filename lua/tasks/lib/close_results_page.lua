--[[
tasks/lib/close_results_page: moves the open page of tasks/lib/keep_results to its list.
]]
--- @import now from lib/clock

local function close_results_page()
  local key = KEYS[1] .. 'kept-results'
  local page = redis.call('MGET', key .. ':page')[1]
  if not page then return end
  local page_ids, total, last_ms = {}, 0, '0'
  for ms, line_bytes, line_ids in string.gmatch(page, '(%d+) (%d+) (%w*)\n') do
    page_ids[#page_ids + 1] = line_ids
    total = total + tonumber(line_bytes)
    last_ms = ms
  end
  redis.call('DEL', key .. ':page')
  redis.pcall('RPUSH', key, string.format('%s %d %s', last_ms, total, table.concat(page_ids)))
  redis.pcall('INCRBY', key .. ':bytes', string.format('%d', total))
  local expires_at = string.format('%d', now + KEPT_RESULTS.MS)
  redis.call('PEXPIREAT', key, expires_at)
  redis.call('PEXPIREAT', key .. ':bytes', expires_at)
end

return { close_results_page = close_results_page }
