--[[
tasks/lib/keep_results: lists the results that stay for a day because the shard has room for them.

A task without a result TTL of its own is promised ten minutes; see tasks/lib/retention. If it has
returned a value, and the listed results take less than KEPT_RESULTS.BYTES_MAX, its record gets a
day instead. tasks/trim_results and engine/make_room take that extension back, oldest first.

  STRING kept-results:page   the newest results, as lines "<ms> <bytes> <concatenated task IDs>".
                             Appending here is the only command that most calls add
  LIST kept-results          the closed pages, each merged into one such line, oldest first
  STRING kept-results:bytes  the sum of <bytes> in that list

All three keys expire with the last result that they list.
]]
--- @import now_text from lib/clock
--- @import close_results_page from tasks/lib/close_results_page

-- Lists the concatenated `result_ids`, whose keys hold `value_bytes` in all.
local function keep_results(result_ids, value_bytes)
  local PAGE_LENGTH = 4096
  -- Count large results at once, so that the uncounted page stays small.
  local LARGE_BYTES = 65536
  -- What Redis needs for a key with an expiry, and for its ID in the list.
  local OVERHEAD_BYTES = 200
  local open_page_key = KEYS[1] .. 'kept-results:page'
  local size = value_bytes + OVERHEAD_BYTES * #result_ids / LENGTH.ID
  local line = string.format('%s %d %s\n', now_text, size, result_ids)
  local length = tonumber(redis.pcall('APPEND', open_page_key, line)) or 0
  if length >= PAGE_LENGTH or size >= LARGE_BYTES then
    close_results_page()
  elseif length == #line then
    redis.call('PEXPIRE', open_page_key, string.format('%d', KEPT_RESULTS.MS))
  end
end

return { keep_results = keep_results }
