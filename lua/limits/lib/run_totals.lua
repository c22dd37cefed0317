--[[
limits/lib/run_totals: turns the running totals of a run into increases, so that repeats add nothing.

HASH run-totals:<run> has the highest totals that a run has reported to this shard. It expires
JOBS.RUN_TOTALS_KEPT_MS after the last report, since nothing tells when a listener's run has ended.
A run may be silent for longer, so each report also names the total that Redis last confirmed.
]]

-- Stores the total `field` of a run, and returns its increase.
local function raise_run_total(run, field, total, confirmed)
  local key = KEYS[1] .. 'run-totals:' .. run
  local before = tonumber(redis.call('HGET', key, field)) or confirmed
  if total <= before then return 0 end
  redis.call('HSET', key, field, string.format('%.17g', total))
  redis.call('PEXPIRE', key, 'JOBS.RUN_TOTALS_KEPT_MS')
  return total - before
end

return { raise_run_total = raise_run_total }
