--[[
tasks/lib/queue: reads a queue's settings and updates its counters.

HASH queue:<name>
  settings       "<paused> <strict> <high> <low> <max_bytes>", followed by " 1" if tenant fairness
                 is off. See tasks/set_queue_options. The field is missing if all values are 0
  share          this shard's part of the queue's capacity, if there are several shards: "<version>
                 <tasks> <bytes> <locked_until>", see shards/backlog_share
  reserved       room for flows that are starting, see flows/lib/reserved_room
  wanted         when a producer last found the queue full, in milliseconds
  bytes          the size of the specs and arguments of ready and scheduled tasks
  waiting_bytes  the same size for waiting tasks; missing while there are none

The fields waiting, scheduled, ready, running and suspended count the tasks now in each state. The
following fields are totals since the queue was first used: enqueued, started, succeeded, failed,
cancelled, retried, reclaimed (expired leases), parked (had to wait for a limit) and invited (woken
after waiting for a limit).

STRING minute-counts:<hours since 1970> holds per-minute totals for all queues together. Each minute
has six big-endian 64-bit integers, so one BITFIELD command can update them all. The first five
count the succeeded, failed, cancelled, retried and started tasks. The sixth, waited_ms, is the
total time for which the started tasks had been ready. The key expires a day after its hour.

Counter changes are buffered until the script calls write_counters. The settings share one field, so
that a single HGET reads them.

coordq/work/tasks/queues/calls.py parses a queue's `settings` by position, and minute_counts.py in
the same folder parses the counts per minute.
]]
--- @import now from lib/clock
--- @import offer_room from tasks/lib/backlog

local settings_cache, counter_changes = {}, {}

-- Returns a queue's settings, cached for this call. Pass `have_changed` to read them again.
local function get_queue_settings(name, have_changed)
  local settings = settings_cache[name]
  if settings and not have_changed then return settings end
  local text = redis.call('HGET', KEYS[1] .. 'queue:' .. name, 'settings')
  settings = { paused = false, strict = false, high = 0, low = 0, max_bytes = 0 }
  if text then
    local paused, strict, high, low, max_bytes, unfair =
      string.match(text, '(%d+) (%d+) (%d+) (%d+) (%d+) ?(%d*)')
    settings = {
      paused = paused == '1',
      strict = strict == '1',
      high = tonumber(high) or 0,
      low = tonumber(low) or 0,
      max_bytes = tonumber(max_bytes) or 0,
      unfair = unfair == '1',
    }
    settings.bounded = settings.high > 0 or settings.max_bytes > 0
  end
  settings_cache[name] = settings
  return settings
end

local function change_counter(name, field, by)
  local queue = counter_changes[name]
  if not queue then
    queue = {}
    counter_changes[name] = queue
  end
  queue[field] = (queue[field] or 0) + by
end

-- Adds to the totals of the current minute. `changes` are arguments of BITFIELD.
local function write_minute_counts(changes)
  local hour = math.floor(now / 3600000)
  local key = KEYS[1] .. string.format('minute-counts:%d', hour)
  local first_total = redis.pcall('BITFIELD', key, unpack(changes))[1]
  local first_amount = tonumber(changes[4])
  -- If the counter was 0 before, this write may have created the key, which then needs an expiry.
  if first_total == first_amount then redis.call('EXPIREAT', key, (hour + 25) * 3600) end
end

-- Returns a counter's index among the six per-minute integers in minute-counts:<hour>, or nil if it
-- is not counted per minute.
local function minute_column(field)
  if field == 'succeeded' then return 0 end
  if field == 'failed' then return 1 end
  if field == 'cancelled' then return 2 end
  if field == 'retried' then return 3 end
  if field == 'started' then return 4 end
  if field == 'waited_ms' then return 5 end
  return nil
end

-- Writes the buffered changes to one queue's counters. Also appends BITFIELD arguments for the
-- per-minute totals to `increments`.
local function write_queue_counters(name, changes, increments)
  local COLUMNS = 6
  local key = KEYS[1] .. 'queue:' .. name
  for field, by in pairs(changes) do
    -- The increment as a string. Formatting is slow, so the common values are literals.
    local amount
    if by == 1 then
      amount = '1'
    elseif by == -1 then
      amount = '-1'
    elseif by ~= 0 then
      amount = string.format('%d', by)
    end
    if amount and field ~= 'waited_ms' then
      -- Use pcall, so that a corrupt counter cannot fail the call.
      local total = redis.pcall('HINCRBY', key, field, amount)
      local is_new_queue = field == 'enqueued' and total == by
      if is_new_queue then redis.pcall('SADD', KEYS[1] .. 'queues', name) end
    end
    local column = by > 0 and minute_column(field)
    if column then
      local minute = math.floor(now / 60000) % 60
      local size = #increments
      increments[size + 1] = 'INCRBY'
      increments[size + 2] = 'i64'
      increments[size + 3] = string.format('#%d', minute * COLUMNS + column)
      increments[size + 4] = amount
    end
  end
end

-- Writes the buffered counter changes to Redis. If a full queue now has room, also wakes the
-- producers that are waiting for it.
local function write_counters()
  local increments = {}
  for name, changes in pairs(counter_changes) do
    write_queue_counters(name, changes, increments)
    if changes.waiting_bytes then
      local key = KEYS[1] .. 'queue:' .. name
      -- A corrupt record can skew waiting_bytes, so reset the field when no tasks are waiting.
      local tasks, bytes = unpack(redis.pcall('HMGET', key, 'waiting', 'waiting_bytes'))
      local is_counted = (tonumber(tasks) or 0) > 0 and (tonumber(bytes) or 0) > 0
      if not is_counted then redis.pcall('HDEL', key, 'waiting_bytes') end
    end
    local settings = get_queue_settings(name)
    if settings.bounded then offer_room(name, settings) end
  end
  counter_changes = {}
  if #increments > 0 then write_minute_counts(increments) end
end

return {
  get_queue_settings = get_queue_settings,
  change_counter = change_counter,
  write_counters = write_counters,
}
