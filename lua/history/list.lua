--[[
history/list: finds the succeeded and cancelled tasks that match a filter, newest first.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  states    which tasks to list: STATE.SUCCEEDED, STATE.CANCELLED, or both letters together
ARGV[2]  position  "" for the first page, then the position that the previous call returned
ARGV[3]  want      the maximum number of tasks to return
ARGV[4]  queue     the queue to filter by, or "" for any queue
ARGV[5]  name      the task name to filter by, or "" for any name
ARGV[6]  tenant    the tenant to filter by, or "" for any tenant
ARGV[7]  since_ms  only tasks that ended at this time or later
ARGV[8]  until_ms  only tasks that ended before this time

Returns  {scanned, position, last_ms, row, ...}
         scanned   how many history entries were examined
         position  where the next call should resume, or "" if the search is complete
         last_ms   the end time of the oldest entry that the search has reached
         row       one matching task, as three lines: "<id> <ended_ms> <name>", the position at
                   which to resume after this task, and its history line without the task IDs

A position is "<page number>[ <offset>]". The search resumes backwards from that offset.
]]
--- @import spend_work, work_left from lib/work
--- @import HISTORY_KEY, ended_ms_at, history_start_ms, walk_history from history/lib/pages
--- @import load_state from tasks/lib/record

local want = tonumber(ARG.want)
local since_ms = math.max(tonumber(ARG.since_ms), history_start_ms())
local until_ms = tonumber(ARG.until_ms)
local first_page, first_offset = string.match(ARG.position, '^(%d+) ?(%d*)$')
local has_revoked_ends = redis.call('EXISTS', HISTORY_KEY .. ':revoked') == 1
local rows = {}
local scanned = 0
local last_ms = 2 ^ 53
local stop

-- A cheap substring check, to avoid parsing pages that lack the requested name, queue or tenant.
local function may_match(page)
  local function has(before, value)
    return value == '' or string.find(page, before .. value, 1, true)
  end
  return has(' ', ARG.name) and has(' ', ARG.queue) and has('=', ARG.tenant)
end

local function matches(state, ended_ms, queue, name, options)
  local tenant = string.match(options, ' ' .. OPTION.TENANT .. '=(%S+)')
  return string.find(ARG.states, state, 1, true)
    and (ended_ms >= since_ms and ended_ms < until_ms)
    and (ARG.queue == '' or queue == ARG.queue)
    and (ARG.name == '' or name == ARG.name)
    and (ARG.tenant == '' or tenant == ARG.tenant)
end

-- Returns whether a history entry is outdated because the task was retried or rewound. Such a task
-- is listed under its current state instead.
local function has_left_state(id, state, ended_ms)
  local letter = load_state(id)
  if letter ~= '' then return letter ~= state end
  if not has_revoked_ends then return false end
  spend_work(0.5)
  return tonumber(redis.pcall('ZSCORE', HISTORY_KEY .. ':revoked', id .. ' ' .. ended_ms)) ~= nil
end

-- Adds a result row for each matching task on one history line, going backwards from `offset`. If
-- the reply is full or the work budget runs out, returns the offset at which to resume.
local function visit_line(page, number, line, line_end, offset)
  local HEAD = '^(%a) (%d+) %d+ %d+ %d+ %S+ %S+ %S+ (%S+) (%S+)([^\t\n]*)\t[^\t\n]*()'
  local state, ended_ms, queue, name, options, first_tab = string.match(page, HEAD, line)
  spend_work(0.7)
  if not state then return nil end
  last_ms = tonumber(ended_ms)
  if not matches(state, last_ms, queue, name, options) then
    scanned = scanned + 1
    return work_left() <= 0 and line or nil
  end
  local summary = string.sub(page, line, first_tab - 1)
  for tab = math.min(line_end, offset) - (LENGTH.ID + 1), first_tab, -(LENGTH.ID + 1) do
    local id = string.sub(page, tab + 1, tab + LENGTH.ID)
    scanned = scanned + 1
    spend_work(1.5 + #summary / WORK.BYTES_PER_UNIT)
    if not has_left_state(id, state, ended_ms) then
      rows[#rows + 1] = string.format('%s %s %s\n%d %d\n', id, ended_ms, name, number, tab)
        .. summary
    end
    if #rows >= want or work_left() <= 0 then return tab end
  end
end

local function visit_page(page, number)
  if not may_match(page) then
    last_ms = ended_ms_at(page, 1) or last_ms
    return false
  end
  local offset = number == tonumber(first_page) and tonumber(first_offset) or math.huge
  local starts = { 1 }
  while starts[#starts] < offset do
    local line_end = string.find(page, '\n', starts[#starts], true)
    if not line_end then break end
    starts[#starts + 1] = line_end + 1
  end
  for i = #starts - 1, 1, -1 do
    local stop_offset = visit_line(page, number, starts[i], starts[i + 1] - 1, offset)
    if stop_offset then
      stop = string.format('%d %d', number, stop_offset)
      return true
    end
  end
end

local next_page = walk_history(since_ms, until_ms, tonumber(first_page), visit_page)
if next_page then stop = string.format('%d', next_page) end
return { scanned, stop or '', last_ms, unpack(rows) }
