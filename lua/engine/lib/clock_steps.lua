--[[
engine/lib/clock_steps: detects a step (a jump) of a shard's clock, for example after a failover.

A step back is obvious, because the last stored time is then in the future. A step forward looks
like an outage, since scripts have no monotonic clock. It is therefore recorded as a *gap* until a
process reports that less time has passed on its own clock. Each step is recorded once, and stays
pending until engine/move_timers has dealt with it.

This module uses these fields of HASH marks:server:

  seen                when a worker or supervisor last stored a timestamp in engine/check_data_loss
  resumed             when the last step or long gap ended, see lib/clock_gap
  gap_from, gap_ms    the start and length of the last gap that may have been a step forward
  step_from, step_ms  the time just before the last step, and the step's size (negative if back)
  step_pending        1 until the timers have been moved
]]
--- @import now from lib/clock

-- Returns whether Redis's clock has jumped forward. That requires two things:
-- 1. Redis's clock has outrun the caller's monotonic clock, by `ahead_ms`.
-- 2. Redis recently recorded a gap of at least about that length between two checks.
-- Without such a gap, it was the caller's clock that stood still, as in a paused virtual machine.
local function was_gap_a_step(stored, seen_ms, ahead_ms)
  local gap_ms = tonumber(stored.gap_ms) or 0
  local is_recent = seen_ms - (tonumber(stored.gap_from) or 0) - gap_ms < CLOCK.GAP_MIN_MS
  return is_recent and ahead_ms > CLOCK.STEP_MIN_MS and gap_ms > ahead_ms - CLOCK.STEP_MIN_MS
end

-- Detects a jump of Redis's clock. Returns {from_ms, step_ms, status} as described in
-- engine/check_data_loss, or false if there is no jump to handle. `stored` holds the fields of HASH
-- marks:server, and the function `store` updates them.
local function find_clock_step(stored, store, ahead_ms)
  local seen_ms = tonumber(stored.seen) or now
  local passed_ms = now - seen_ms
  local has_stepped_forward = was_gap_a_step(stored, seen_ms, ahead_ms)
  if passed_ms > CLOCK.STEP_MIN_MS and not has_stepped_forward then
    store({ gap_from = seen_ms, gap_ms = passed_ms })
  end
  if passed_ms > CLOCK.GAP_MIN_MS and stored.watcher ~= '' then store({ resumed = now }) end

  local status
  if passed_ms < -CLOCK.STEP_MIN_MS then
    store({ step_from = seen_ms, step_ms = passed_ms })
    status = 'new'
  elseif has_stepped_forward then
    store({ step_from = stored.gap_from, step_ms = stored.gap_ms })
    status = 'new'
  elseif stored.step_pending == '1' then
    status = 'pending'
  else
    return false
  end
  if status == 'new' then store({ step_pending = 1, resumed = now, gap_ms = 0 }) end
  return { tonumber(stored.step_from) or 0, tonumber(stored.step_ms) or 0, status }
end

return { find_clock_step = find_clock_step }
