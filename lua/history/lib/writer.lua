--[[
history/lib/writer: adds ended tasks to the history, and updates the statistics per task name.

History lines and statistics are buffered during a call, and written once by write_task_history.

STRING task-history is the page that is being filled; history/lib/pages has the older ones. Tasks
that end together with identical details share a line, so each extra task in a batch adds only its
ID. A line has these tab-separated parts:

  <state> <ended_ms> <started_ms> <duration_ms> <attempt> <cost> <worker> <release> <spec>
  <errors>
  <id>, once for each task

<spec> is the queue and task name, followed by any priority and tenant options. <errors> is a JSON
list; see history/lib/runs. An unknown worker or release is '-'. <started_ms> is 0 if the task never
started.

HASH task-stats:m<minutes since 1970> and HASH task-stats:h<hours since 1970> hold the statistics
per minute and per hour. Both have these fields:

  <name> <release> <outcome> <bucket>   the number of attempts per outcome: succeeded, failed,
                                        cancelled or retried
  <name> <release> cost                 the total spending that runs have reported, such as tokens

The buckets form a histogram of durations. Bucket b counts durations starting at 2^(b/4) - 1
milliseconds. Bucket '-' counts tasks that were not running when they ended.

If one of these keys has the wrong type, the history is lost but the script still succeeds.

coordq/work/tasks/history/model.py parses history entries by position, and stats.py in the same
folder parses the counters.
]]
--- @import now from lib/clock
--- @import maintain_history from history/lib/maintain

local history_lines, last_summary, stats_changes = {}, nil, {}

-- Buffers a task's history entry. `summary` is the history line without the task IDs. Consecutive
-- tasks with the same summary share one line.
local function add_to_history(summary, id)
  if summary ~= last_summary then
    last_summary = summary
    history_lines[#history_lines + 1] = { summary }
  end
  local line = history_lines[#history_lines]
  line[#line + 1] = id
end

-- Adds attempts to the statistics. `duration_ms` is nil for tasks that ended while not running.
local function count_attempts(name, release, outcome, duration_ms, amount)
  local BUCKETS_PER_LOG = 5.7707801635559 -- 4 / ln(2): four buckets per doubling of the duration
  local bucket = '-'
  if duration_ms then
    bucket = string.format('%d', BUCKETS_PER_LOG * math.log(duration_ms + 1) + 1e-9)
  end
  local field = name .. ' ' .. release .. ' ' .. outcome .. ' ' .. bucket
  stats_changes[field] = (stats_changes[field] or 0) + amount
end

local function count_cost(name, release, units)
  local field = name .. ' ' .. release .. ' cost'
  stats_changes[field] = (stats_changes[field] or 0) + units
end

-- Adds to a field of the statistics. Returns true if that has created the key.
local function add_to_stats(key, keep_s, field, amount)
  local FIELDS_MAX = 4096
  local is_cost = string.sub(field, -5) == ' cost'
  local command = is_cost and 'HINCRBYFLOAT' or 'HINCRBY'
  local text = amount == 1 and '1' or string.format(is_cost and '%.15g' or '%d', amount)
  local total = tonumber(redis.pcall(command, key, field, text))
  -- The rest is only needed if this increment has created the field.
  if not total or total > tonumber(text) then return false end
  local fields = redis.call('HLEN', key)
  if fields > FIELDS_MAX then
    -- The HASH is full, so count this task name under "(other)" instead. Generated task names could
    -- otherwise fill Redis.
    redis.call('HDEL', key, field)
    redis.call(command, key, '(other) - ' .. string.match(field, '^%S+ %S+ (.*)'), text)
  end
  if fields == 1 then redis.call('EXPIRE', key, keep_s) end
  return fields == 1
end

local function write_task_history()
  if next(stats_changes) then
    local minute_key = KEYS[1] .. string.format('task-stats:m%d', now / 60000)
    local hour_key = KEYS[1] .. string.format('task-stats:h%d', now / 3600000)
    local is_new_minute = false
    for field, amount in pairs(stats_changes) do
      -- Keep per-minute statistics for 62 minutes, and per-hour statistics for 25 hours.
      if add_to_stats(minute_key, '3720', field, amount) then is_new_minute = true end
      add_to_stats(hour_key, '90000', field, amount)
    end
    stats_changes = {}
    if is_new_minute then pcall(maintain_history) end
  end

  if not last_summary then return end
  for i, line in ipairs(history_lines) do
    history_lines[i] = table.concat(line, '\t')
  end
  local text = table.concat(history_lines, '\n') .. '\n'
  history_lines = {}
  last_summary = nil
  local length = tonumber(redis.pcall('APPEND', KEYS[1] .. 'task-history', text)) or 0
  local is_new_page = length == #text
  if is_new_page or length >= LENGTH.HISTORY_PAGE then pcall(maintain_history) end
end

return {
  add_to_history = add_to_history,
  count_attempts = count_attempts,
  count_cost = count_cost,
  write_task_history = write_task_history,
}
