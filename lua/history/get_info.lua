--[[
history/get_info: returns the size and the limits of a shard's history.

KEYS[1]  root      prefix of every key of the shard

Returns  {tasks, bytes, since_ms, has_dropped, max_tasks, max_age_ms, max_bytes}
         since_ms     the time since which the history is complete; false if it is empty
         has_dropped  1 if older tasks were deleted or are too old, otherwise 0
]]
--- @import now from lib/clock
--- @import HISTORY_KEY, ended_ms_at, first_page_from, measure_page from history/lib/pages
--- @import read_history_settings, read_history_totals, read_page from history/lib/pages

local settings = read_history_settings()
local totals = read_history_totals()
local newest_page = read_page(HISTORY_KEY)
local oldest = first_page_from('-inf')
local first_ms = oldest and oldest.first_ms or ended_ms_at(newest_page, 1)
local start_ms = now - settings.max_age_ms
local first_number = oldest and oldest.number or totals.last + 1
local has_dropped = first_number > 1 or (first_ms or now) < start_ms
if has_dropped then first_ms = math.max(first_ms or now, start_ms) end
return {
  totals.tasks + measure_page(newest_page),
  totals.bytes + #newest_page,
  first_ms or false,
  has_dropped and 1 or 0,
  settings.max_tasks,
  settings.max_age_ms,
  settings.max_bytes,
}
