--[[
tasks/lib/queue: reads a queue's settings and updates its counters.

HASH queue:<name>
  settings   "<paused> <strict> <high> <low> <max_bytes>", missing while all are 0, and " 1" behind it
             when tenants do not take turns
  share      on several shards: "<version> <tasks> <bytes> <locked_until>", see shards/backlog_share
  wanted     when a producer last found the queue full, in milliseconds
  waiting, scheduled, ready, running, suspended, bytes (spec and arguments of ready and scheduled tasks): current values
  enqueued, started, succeeded, failed, cancelled, retried, reclaimed (expired leases), parked (had to wait for
  a limit), invited (became ready again after that): totals since the queue was first used

STRING history:<hours since 1970> has six big-endian 64-bit integers for each minute, for all queues together: succeeded,
failed, cancelled, retried, started, and waited_ms of the started tasks. One BITFIELD adds to all of them. It expires a
day after its hour.

Changes of counters are collected during a call and written once. The settings are one field, so that a
queue without any costs one HGET.
]]
--- @include lib/clock
local settings_cache, counter_changes = {}, {}

local function get_queue_settings(name)
  local settings = settings_cache[name]
  if settings then return settings end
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

-- Returns how many tasks wait, and how many bytes they take.
local function backlog_of(name)
  local values = redis.call('HMGET', KEYS[1] .. 'queue:' .. name, 'ready', 'scheduled', 'bytes')
  return (tonumber(values[1] or 0) or 0) + (tonumber(values[2] or 0) or 0),
    tonumber(values[3] or 0) or 0
end

-- Wakes producers that wait for room with one token for each free place, if any of them asked lately. They
-- ask again at least every two seconds, also those that find the queue full once more.
local function wake_producers(name, settings)
  local WANTED_MS = 2500
  local wanted = tonumber(redis.call('HGET', KEYS[1] .. 'queue:' .. name, 'wanted') or 0)
  if not wanted or now - wanted > WANTED_MS then return end
  local tasks, bytes = backlog_of(name)
  if settings.high > 0 and tasks > settings.low then return end
  if settings.max_bytes > 0 and bytes >= settings.max_bytes then return end
  local key = KEYS[1] .. 'space:' .. name
  local room = settings.high > 0 and math.max(1, math.min(64, settings.high - tasks)) or 64
  if redis.call('HEXISTS', KEYS[1] .. 'queue:' .. name, 'share') == 1 then room = 1 end -- other shards may be full
  local tokens = {}
  for i = 1, room - redis.call('LLEN', key) do
    tokens[i] = '1'
  end
  if #tokens == 0 then return end
  redis.call('RPUSH', key, unpack(tokens))
  redis.call('PEXPIRE', key, WANTED_MS)
end

local function write_counters()
  local history -- the arguments of BITFIELD
  for name, queue in pairs(counter_changes) do
    local key = KEYS[1] .. 'queue:' .. name
    for field, by in pairs(queue) do
      local amount = by == 1 and '1' or by == -1 and '-1' or by ~= 0 and string.format('%d', by)
      if amount and field ~= 'waited_ms' then
        -- a counter that somebody else's data replaced is lost, but the call must still succeed
        local total = redis.pcall('HINCRBY', key, field, amount)
        if field == 'enqueued' and total == by then
          redis.pcall('SADD', KEYS[1] .. 'queues', name)
        end
      end
      local column = by > 0
        and (
          field == 'succeeded' and 0
          or field == 'failed' and 1
          or field == 'cancelled' and 2
          or field == 'retried' and 3
          or field == 'started' and 4
          or field == 'waited_ms' and 5
        )
      if column then
        history = history or {}
        local size = #history
        history[size + 1], history[size + 2] = 'INCRBY', 'i64'
        history[size + 3], history[size + 4] =
          string.format('#%d', math.floor(now / 60000) % 60 * 6 + column), amount
      end
    end
    local settings = get_queue_settings(name)
    if settings.bounded then wake_producers(name, settings) end
  end
  counter_changes = {}
  if not history then return end
  local hour = math.floor(now / 3600000)
  local key = KEYS[1] .. string.format('history:%d', hour)
  local totals = redis.pcall('BITFIELD', key, unpack(history))
  -- the first write of a minute may be that of the key
  if totals[1] and totals[1] == tonumber(history[4]) then
    redis.call('EXPIREAT', key, (hour + 25) * 3600)
  end
end
