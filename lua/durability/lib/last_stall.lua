--[[
durability/lib/last_stall: tells when calls last had to wait for a missing replica.

Workers and consumers can neither receive nor finish work during such a stall, so that time is not
held against them. durability/prepare_wait stores the moment.
]]
--- @include lib/clock
local known_stall_ms

-- Returns the moment, or 0 if there was no stall or the clock has been set back since.
local function last_stall_ms()
  known_stall_ms = known_stall_ms
    or tonumber(redis.call('HGET', KEYS[1] .. 'meta', 'stalled_at'))
    or 0
  return known_stall_ms <= now and known_stall_ms or 0
end
