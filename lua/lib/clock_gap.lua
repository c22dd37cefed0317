--[[
lib/clock_gap: reports when Redis's clock last jumped, or when Redis was last unavailable.

Workers and supervisors record the time every few seconds; see engine/lib/clock_steps. If that
record is old, either the clock jumped forward or Redis was down, and no lease could be renewed.
Scripts check the record themselves before they expire a lease, because no worker or supervisor may
have noticed the gap yet.
]]
--- @import now, now_text from lib/clock

-- Returns when Redis last came back from an outage or its clock last jumped, or 0 if neither
-- happened.
local function last_gap_ms()
  local key = KEYS[1] .. 'marks:server'
  local seen, watcher, resumed = unpack(redis.pcall('HMGET', key, 'seen', 'watcher', 'resumed'))
  local seen_ms = tonumber(seen) or now
  local resumed_ms = tonumber(resumed) or 0
  local is_watched = watcher and watcher ~= ''
  local has_jumped = now - seen_ms > CLOCK.GAP_MIN_MS or seen_ms - now > CLOCK.STEP_MIN_MS
  if not (is_watched and has_jumped) then return resumed_ms <= now and resumed_ms or 0 end
  -- Record the current time as the end of the outage or clock jump, unless an earlier call did.
  -- Workers normally record the end, but they may all have died. The outage would then seem to last
  -- forever, and no lease would expire.
  if redis.call('HGET', key, 'resumed_after') == seen then return math.min(resumed_ms, now) end
  redis.pcall('HSET', key, 'resumed', now_text, 'resumed_after', seen)
  return now
end

-- Corrects a stored timestamp that should be in the past. If it is in the future, the clock has
-- since jumped back, so the time of that jump is returned instead.
local function as_past_ms(at_ms)
  if at_ms - now <= CLOCK.STEP_MIN_MS then return at_ms end
  local gap_ms = last_gap_ms()
  return gap_ms > 0 and gap_ms or now
end

return { last_gap_ms = last_gap_ms, as_past_ms = as_past_ms }
