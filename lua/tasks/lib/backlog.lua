--[[
tasks/lib/backlog: measures what fills a bounded queue, and wakes the producers that wait for room.

tasks/lib/queue describes the fields of a queue.
]]
--- @import now from lib/clock
--- @import count_reserved from flows/lib/reserved_room

-- Returns the number of tasks and of bytes that count against a queue's capacity. This covers ready
-- and scheduled tasks. The number of tasks also includes room reserved for starting flows.
local function backlog_of(name)
  local ready, scheduled, bytes, reserved = unpack(
    redis.call('HMGET', KEYS[1] .. 'queue:' .. name, 'ready', 'scheduled', 'bytes', 'reserved')
  )
  local backlog = (tonumber(ready) or 0) + (tonumber(scheduled) or 0)
  if reserved then backlog = backlog + count_reserved(reserved) end
  return backlog, tonumber(bytes) or 0
end

-- Wakes producers that are blocked on a full queue, by pushing a token to LIST space:<name> for
-- each task that now fits. `wanted_text` is the time when a producer last found the queue full.
-- Blocked producers update that time at least every two seconds, so a much older time means that no
-- producer is waiting.
local function wake_producers(name, settings, wanted_text)
  local WANTED_MS = 2500
  local wanted = tonumber(wanted_text or 0)
  if not wanted or now - wanted > WANTED_MS then return end
  local tasks, bytes = backlog_of(name)
  if settings.high > 0 and tasks > settings.low then return end
  if settings.max_bytes > 0 and bytes >= settings.max_bytes then return end
  local key = KEYS[1] .. 'space:' .. name
  local room = settings.high > 0 and math.max(1, math.min(64, settings.high - tasks)) or 64
  -- With several shards, wake only one producer, because the other shards may be full.
  if redis.call('HEXISTS', KEYS[1] .. 'queue:' .. name, 'share') == 1 then room = 1 end
  local tokens = {}
  for i = 1, room - redis.call('LLEN', key) do
    tokens[i] = '1'
  end
  if #tokens == 0 then return end
  redis.call('RPUSH', key, unpack(tokens))
  redis.call('PEXPIRE', key, WANTED_MS)
end

-- Wakes producers if a change of the queue's counters has made room for them.
local function offer_room(name, settings)
  local key = KEYS[1] .. 'queue:' .. name
  local wanted, reserved = unpack(redis.call('HMGET', key, 'wanted', 'reserved'))
  if reserved and count_reserved(reserved) == 0 then redis.call('HDEL', key, 'reserved') end
  wake_producers(name, settings, wanted)
end

return { backlog_of = backlog_of, wake_producers = wake_producers, offer_room = offer_room }
