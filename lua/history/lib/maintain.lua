--[[
history/lib/maintain: rotates the pages of the task history, and deletes the oldest pages.

Ended tasks are appended to the newest page. *Closing* that page moves it to a numbered key, so that
a new page begins.

Scripts that end tasks run this maintenance once a minute and whenever a page fills up, so the
history needs no supervisor. On an idle shard, the pages and their indexes expire.

Since maintenance reads Redis's memory use anyway, it also sets STRING short-of-memory for
tasks/lib/spare_data. See history/lib/pages for the keys.
]]
--- @import now from lib/clock
--- @import read_memory_use from lib/memory_use
--- @import HISTORY_KEY, ended_ms_at, measure_page, page_key from history/lib/pages
--- @import parse_page_entry, read_history_settings, read_history_totals from history/lib/pages
--- @import read_page from history/lib/pages
--- @import bytes_of_bills, trim_bills from jobs/lib/bills

local function close_page(page, totals, max_age_ms)
  local tasks, last_ms = measure_page(page)
  local number = totals.last + 1
  local first_ms = ended_ms_at(page, 1) or last_ms
  -- Zero-padding the number keeps pages with the same score in order.
  local entry = string.format('%012d %d %d %d', number, tasks, #page, first_ms)
  -- Copy the page instead of renaming its key. A string built with APPEND can take twice the memory
  -- that it needs, and the copy does not.
  redis.call('DEL', HISTORY_KEY)
  redis.call('SET', page_key(number), page)
  redis.call('PEXPIREAT', page_key(number), string.format('%d', last_ms + max_age_ms))
  redis.call('ZADD', HISTORY_KEY .. ':pages', string.format('%d', last_ms), entry)
  totals.last = number
  totals.tasks = totals.tasks + tasks
  totals.bytes = totals.bytes + #page
end

-- Returns how many bytes the history may use. `bytes` is its current size.
local function spare_bytes(bytes, used, maxmemory)
  local SHARE_MAX = 0.1
  if maxmemory == 0 then return math.huge end
  local used_by_others = used - bytes
  return math.min(SHARE_MAX * maxmemory, FILL_LEVEL.HISTORY / 100 * maxmemory - used_by_others)
end

-- Deletes the oldest history pages while the history exceeds its maximum age, size or number of
-- tasks. Returns the number of deleted pages.
local function delete_old_pages(totals, settings, available_bytes)
  local PAGES_MAX = 100
  local shards = tonumber(redis.pcall('HGET', KEYS[1] .. 'meta', 'shards')) or 1
  local max_bytes = math.min(settings.max_bytes / shards, available_bytes)
  for deleted = 0, PAGES_MAX - 1 do
    local member, last_ms =
      unpack(redis.call('ZRANGE', HISTORY_KEY .. ':pages', 0, 0, 'WITHSCORES'))
    if not member then return deleted end
    local page = parse_page_entry(member) or { number = 0, tasks = 0, bytes = 0 }
    local is_surplus = totals.tasks - page.tasks >= settings.max_tasks / shards
    -- A page also counts as old if its key has expired. That can happen early if max_age was raised
    -- after the key's expiry was set.
    local is_old = tonumber(last_ms) < now - settings.max_age_ms
      or redis.call('EXISTS', page_key(page.number)) == 0
    if not (is_surplus or is_old or totals.bytes > max_bytes) then return deleted end
    redis.call('DEL', page_key(page.number))
    redis.call('ZREM', HISTORY_KEY .. ':pages', member)
    redis.pcall('ZREMRANGEBYSCORE', HISTORY_KEY .. ':revoked', '-inf', '(' .. last_ms)
    totals.tasks = math.max(0, totals.tasks - page.tasks)
    totals.bytes = math.max(0, totals.bytes - page.bytes)
  end
  return PAGES_MAX
end

-- Starts a new history page if the current page is full or old, and trims the history. Returns the
-- number of deleted pages or bills. If that is not 0, there may be more to delete.
local function maintain_history()
  local OPEN_MAX_MS, BILLS_MAX = 3600000, 100
  local settings = read_history_settings()
  local totals = read_history_totals()
  local page = read_page(HISTORY_KEY)
  -- A page expires as a whole, so start a new page before this one spans too much time.
  local is_old = (ended_ms_at(page, 1) or now) < now - math.min(OPEN_MAX_MS, settings.max_age_ms)
  local must_close = is_old or #page >= LENGTH.HISTORY_PAGE
  if must_close then close_page(page, totals, settings.max_age_ms) end
  local used, maxmemory = read_memory_use()
  if used > FILL_LEVEL.HISTORY / 100 * maxmemory then
    redis.call('SET', KEYS[1] .. 'short-of-memory', '1', 'EX', '600')
  end
  local deleted = delete_old_pages(totals, settings, spare_bytes(totals.bytes, used, maxmemory))
  if must_close or deleted > 0 then
    local key = HISTORY_KEY .. ':totals'
    redis.call('HSET', key, 'last', totals.last, 'tasks', totals.tasks, 'bytes', totals.bytes)
  end
  -- Keep the keys a minute longer than max_age, because tasks may be appended for that long before
  -- this function renews the TTL.
  local keep_ms = string.format('%d', settings.max_age_ms + 60000)
  for _, suffix in ipairs({ '', ':pages', ':totals', ':revoked' }) do
    redis.call('PEXPIRE', HISTORY_KEY .. suffix, keep_ms)
  end
  -- The bills are far smaller than the history, so they give way last.
  for _, kind in ipairs({ 'jobs', 'tenants' }) do
    local bytes = bytes_of_bills(kind)
    if deleted == 0 and bytes > 0 then
      deleted = trim_bills(kind, settings, spare_bytes(bytes, used, maxmemory), BILLS_MAX)
    end
  end
  return deleted
end

return { maintain_history = maintain_history }
