--[[
limits/lib/quota: tracks how much of a limit's quota has been spent.

A quota with a period under a day is a token bucket that refills evenly, like the rate limits of
model providers. Longer periods are fixed windows aligned to the Unix epoch (UTC). Both kinds can be
overdrawn, because the actual cost of a call is only known afterwards.

For a token bucket, STRING spent:<limiter> is "<units> <at_ms> <full_ms>": the units in use at
`at_ms`, and when the bucket was last full. For a fixed window, it is the units spent in this
period. The key expires when the whole quota is available again.
]]
--- @import now from lib/clock
--- @import as_past_ms from lib/clock_gap

local quota = {}

-- Returns the units currently in use, and the last time that the whole quota was available.
function quota.spent(limiter, limit)
  -- Unlike GET, MGET does not fail on a key of the wrong type.
  local text = redis.call('MGET', KEYS[1] .. 'spent:' .. limiter)[1] or ''
  if not limit.refills then return tonumber(text) or 0, now - now % limit.quota_ms end
  local units, at_ms, full_ms = string.match(text, '^(%d+%.?%d*) (%d+) (%d+)$')
  if not units then return 0, now end
  at_ms = as_past_ms(tonumber(at_ms))
  local refilled = math.max(0, now - at_ms) * limit.quota / limit.quota_ms
  if refilled >= tonumber(units) then return 0, now end
  return units - refilled, as_past_ms(tonumber(full_ms))
end

-- Returns the time at which `units` spent units will be available again.
local function back_at(limit, units)
  -- Caps the time, since Redis would reject the expiry time of a hugely overdrawn quota.
  local LATEST_MS = 2 ^ 45
  if not limit.refills then return now - now % limit.quota_ms + limit.quota_ms end
  return math.min(LATEST_MS, now + math.max(1, math.ceil(units * limit.quota_ms / limit.quota)))
end

-- Returns nil if the quota has `cost` units available now, and otherwise the time at which it will.
-- `ahead` is the number of units to leave for earlier waiters. A cost that exceeds the whole quota
-- is allowed once the quota is completely unused.
function quota.fits_at(limiter, limit, cost, ahead)
  local taken = quota.spent(limiter, limit) + (ahead or 0)
  local lacking = taken + math.min(cost, limit.quota) - limit.quota
  if lacking <= 0 and taken < limit.quota then return nil end
  return back_at(limit, lacking)
end

-- Charges units to a quota, and returns whether it changed. A negative amount refunds a charge made
-- at `taken_ms`, unless the quota has fully refilled or reset since then.
function quota.take(limiter, limit, units, taken_ms)
  local spent, full_ms = quota.spent(limiter, limit)
  if units == 0 or units < 0 and taken_ms < full_ms then return false end
  spent = math.max(0, spent + units)
  local text = string.gsub(string.format('%.6f', spent), '%.?0+$', '')
  if limit.refills then text = string.format('%s %.0f %.0f', text, now, full_ms) end
  local expires_ms = string.format('%.0f', back_at(limit, spent))
  redis.call('SET', KEYS[1] .. 'spent:' .. limiter, text, 'PXAT', expires_ms)
  return true
end

return quota
