--[[
tasks/lib/spare_data: lists the data of ended tasks that may be deleted under memory pressure.

  STREAM spare-arguments:<seconds>  tasks with large arguments; one ID per entry
  STREAM spare-journals:<seconds>   tasks with a journal or output; one ID per entry
  STREAM spare-postponed:<seconds>  such tasks that were still needed when their turn came
  STREAM spare-results:<seconds>    tasks that returned None; space-separated IDs per entry

Each stream lists task IDs in the order in which the tasks ended, and keeps them for <seconds>. A
task goes into the stream with the shortest period that covers its result TTL. With a single stream,
one result that is kept for a month would keep the ids of all other tasks for as long.

Because most tasks return None, such results are listed only while memory is low.
history/lib/maintain signals that by setting STRING short-of-memory.

An entry may be outdated, so engine/make_room checks the record again.
]]
--- @import now from lib/clock

local SPARE_PERIODS_S = { 600, 3600, 21600, 86400, 259200, 864000, 3456000, 34560000 }

-- Returns the key of the stream that lists deletable data for `period_s` seconds. `kind` is
-- "arguments", "journals", "postponed" or "results".
local function spare_key(kind, period_s)
  return KEYS[1] .. string.format('spare-%s:%d', kind, period_s)
end

local function list_spare(kind, task_ids, kept_ms)
  local period_s
  for _, candidate_s in ipairs(SPARE_PERIODS_S) do
    period_s = candidate_s
    if 1000 * period_s >= kept_ms then break end
  end
  local key = spare_key(kind, period_s)
  local oldest_ms = string.format('%.0f', now - 1000 * period_s)
  redis.pcall('XADD', key, 'MINID', '~', oldest_ms, '*', 'id', task_ids)
  redis.pcall('EXPIRE', key, string.format('%d', period_s))
end

return { SPARE_PERIODS_S = SPARE_PERIODS_S, spare_key = spare_key, list_spare = list_spare }
