--[[
history/lib/pages: reads the settings and the pages of the history.

The history is stored in *pages*, which are strings with lines about ended tasks; see
history/lib/writer. Lines are appended to the newest page. When that page is full or old, it is
*closed* by moving it to a numbered key.

  STRING task-history            the newest page
  STRING task-history:<number>   a closed page, which expires max_age_ms after its last line
  ZSET task-history:pages        "<number> <tasks> <bytes> <first_ms>" for each closed page, scored
                                 by the time of its last line
  HASH task-history:totals       `last` is the number of the last closed page. `tasks` and `bytes`
                                 are sums over the closed pages
  ZSET task-history:revoked      "<id> <ended_ms>" for tasks that ran again after they had succeeded
                                 or been cancelled, scored by ended_ms
  HASH task-history:settings     the limits max_tasks, max_age_ms and max_bytes, which apply to all
                                 shards together

The newest page is number `last` + 1 and keeps that number when it is closed, so a page number and
offset remain valid while tasks are added.
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work

local HISTORY_KEY = KEYS[1] .. 'task-history'

local function read_history_settings()
  local stored =
    redis.pcall('HMGET', HISTORY_KEY .. ':settings', 'max_tasks', 'max_age_ms', 'max_bytes')
  return {
    max_tasks = tonumber(stored[1]) or 100000,
    max_age_ms = tonumber(stored[2]) or 7 * 86400000,
    max_bytes = tonumber(stored[3]) or 32 * 1024 * 1024,
  }
end

local function read_history_totals()
  local stored = redis.pcall('HMGET', HISTORY_KEY .. ':totals', 'last', 'tasks', 'bytes')
  return {
    last = tonumber(stored[1]) or 0,
    tasks = tonumber(stored[2]) or 0,
    bytes = tonumber(stored[3]) or 0,
  }
end

-- Parses a member of task-history:pages. Returns nil if the member is missing or malformed.
local function parse_page_entry(member)
  local number, tasks, bytes, first_ms = string.match(member or '', '^(%d+) (%d+) (%d+) (%d+)$')
  return number
    and {
      number = tonumber(number),
      tasks = tonumber(tasks),
      bytes = tonumber(bytes),
      first_ms = tonumber(first_ms),
    }
end

-- Returns the metadata of the oldest history page whose last line was written at or after the time
-- `score`, or nil. The page that is still being filled is not considered.
local function first_page_from(score)
  local key = HISTORY_KEY .. ':pages'
  return parse_page_entry(redis.pcall('ZRANGEBYSCORE', key, score, '+inf', 'LIMIT', 0, 1)[1])
end

local function page_key(number)
  return HISTORY_KEY .. string.format(':%d', number)
end

-- Returns the text of a history page, or '' if it is gone.
local function read_page(key)
  -- Unlike GET, MGET does not fail on a key of the wrong type.
  return redis.call('MGET', key)[1] or ''
end

-- Returns the end time in the history line that starts at `offset`, or nil.
local function ended_ms_at(page, offset)
  return tonumber(string.match(page, '^. (%d+) ', offset))
end

-- Returns the number of tasks on a history page, and the time when the last of them ended.
local function measure_page(page)
  local tasks = 0
  local last_line = 1
  local line = 1
  while line <= #page do
    local line_end = string.find(page, '\n', line, true) or #page
    local errors_end = string.find(page, ']\t', line, true) or line_end
    tasks = tasks + math.floor(math.max(0, line_end - errors_end) / (LENGTH.ID + 1))
    last_line = line
    line = line_end + 1
  end
  return tasks, ended_ms_at(page, last_line) or now
end

-- Returns the history's cutoff time. Tasks that ended earlier exceed max_age_ms and are not shown.
local function history_start_ms()
  return now - read_history_settings().max_age_ms
end

-- Calls each(page, number), newest first, for the pages that may contain tasks that ended in
-- [since_ms, until_ms). Starts at page `number`, if given, and stops when `each` returns true.
-- Returns the next page number if the work budget runs out.
local function walk_history(since_ms, until_ms, number, each)
  local newest = read_history_totals().last + 1
  local oldest = first_page_from(string.format('%.0f', since_ms))
  if not number then
    local page_at_end = first_page_from(string.format('%.0f', until_ms))
    number = page_at_end and page_at_end.number or newest
  end
  for at = math.min(number, newest), oldest and oldest.number or newest, -1 do
    if work_left() <= 0 then return at end
    local page = read_page(at == newest and HISTORY_KEY or page_key(at))
    spend_work(1 + #page / WORK.BYTES_PER_UNIT)
    if each(page, at) then return nil end
  end
end

return {
  HISTORY_KEY = HISTORY_KEY,
  read_history_settings = read_history_settings,
  read_history_totals = read_history_totals,
  parse_page_entry = parse_page_entry,
  first_page_from = first_page_from,
  page_key = page_key,
  read_page = read_page,
  ended_ms_at = ended_ms_at,
  measure_page = measure_page,
  history_start_ms = history_start_ms,
  walk_history = walk_history,
}
