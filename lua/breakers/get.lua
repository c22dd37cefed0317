--[[
breakers/get: returns circuit breakers; shard 0 only.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1...]         subjects; none: all, those that were written last first, up to 1,000
last     cursor    "" to begin, then what the last call returned: the subjects that are left

Returns  {cursor, {{subject, known, state, forced, wait_ms, since_ms, opened, window, totals, good, trials, own,
           thresholds, who, why}, ...}}
         known     0 when nothing is stored about it: it is closed
         window    {calls, failures} in the window
         totals    {calls, failures, refused} since it was created
         good      trial calls that succeeded; trials: those that have not ended
         own       1 when it has thresholds of its own
         thresholds see breakers/lib/breaker
]]
--- @include breakers/lib/breaker
local MOST, PAGE, cursor = 1000, 50, table.remove(ARGV)
local index = KEYS[1] .. 'breakers'
local subjects, found = cursor ~= '' and cursor or table.concat(ARGV, ' '), {}
if subjects == '' then subjects = table.concat(redis.call('ZREVRANGE', index, 0, MOST - 1), ' ') end
for at, subject in string.gmatch(subjects, '()([^ ]+)') do
  if #found == PAGE then return { string.sub(subjects, at), found } end
  local wanted = #ARGV > 0 or redis.call('TYPE', KEYS[1] .. 'breaker:' .. subject).ok == 'hash'
  local breaker = wanted and load_breaker(subject, true) or {}
  if not breaker.known then redis.call('ZREM', index, subject) end
  if breaker.known or #ARGV > 0 then
    found[#found + 1] = {
      subject,
      breaker.known and 1 or 0,
      breaker.state,
      breaker.forced or '',
      breaker.wait_ms(),
      breaker.since or '0',
      breaker.opened or '0',
      breaker.window_totals(),
      { breaker.calls or '0', breaker.failures or '0', breaker.refused or '0' },
      breaker.good or '0',
      breaker.count_probes(),
      breaker.set and 1 or 0,
      breaker.set or THRESHOLDS,
      breaker.who or '',
      breaker.why or '',
    }
  end
end
return { '', found }
