--[[
history/get: finds a task's latest history entry and its earlier runs.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID
ARGV[2]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, summary, earlier_runs}
         summary       the task's history line without the IDs (see history/lib/writer); false if
                       the task has not ended, or is not on the pages that this call read
         earlier_runs  the timings and errors of the task's earlier runs (see history/lib/runs), or
                       false if none are stored

The history is searched page by page; see history/lib/pages. It has no index by task ID, because
updating one would cost more than writing the history itself.
]]
--- @import ended_ms_at, history_start_ms, walk_history from history/lib/pages
--- @import has_ended, load_record from tasks/lib/record

-- Unlike GET, MGET does not fail on a key of the wrong type.
local earlier_runs = redis.call('MGET', KEYS[1] .. 'earlier-runs:' .. ARG.id)[1]
local since_ms = history_start_ms()
local until_ms = 2 ^ 53
local task = load_record(ARG.id)
if task and not has_ended(task) then return { '', false, earlier_runs } end
if task then
  since_ms = math.max(since_ms, tonumber(task.since))
  until_ms = tonumber(task.since) + 1
end

-- Returns the offset of the last line in a history page that contains the task ID, or nil.
local function find_line(page)
  local last
  local at = string.find(page, '\t' .. ARG.id, 1, true)
  while at do
    last = at
    at = string.find(page, '\t' .. ARG.id, at + 1, true)
  end
  if not last then return nil end
  local line = 1
  local line_end = string.find(page, '\n', 1, true)
  while line_end and line_end < last do
    line = line_end + 1
    line_end = string.find(page, '\n', line, true)
  end
  return line
end

local summary = false
local next_page = walk_history(since_ms, until_ms, tonumber(ARG.cursor), function(page)
  local line = find_line(page)
  if not line then return false end
  if (ended_ms_at(page, line) or 0) >= since_ms then
    summary = string.match(page, '^[^\t]*\t[^\t]*', line)
  end
  return true
end)
return { next_page and string.format('%d', next_page) or '', summary, earlier_runs }
