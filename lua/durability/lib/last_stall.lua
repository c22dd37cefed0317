--[[
durability/lib/last_stall: returns the time at which Redis last stalled.

A stall is a wait for a missing replica, or a jump in Redis's time. Workers and consumers can
neither receive nor finish work during a stall, so it does not count towards their timeouts.

durability/prepare_wait records waits for replicas. For jumps, see lib/clock_gap.
]]
--- @import now from lib/clock
--- @import last_gap_ms from lib/clock_gap

local known_stall_ms

-- Returns when Redis last waited for a missing replica, came back from an outage, or had a clock
-- jump. Returns 0 if that never happened, or if the recorded time is in the future.
local function last_stall_ms()
  if known_stall_ms then return known_stall_ms end
  local stalled_ms = tonumber(redis.call('HGET', KEYS[1] .. 'meta', 'stalled_at')) or 0
  known_stall_ms = math.max(stalled_ms <= now and stalled_ms or 0, last_gap_ms())
  return known_stall_ms
end

return { last_stall_ms = last_stall_ms }
