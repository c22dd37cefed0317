--[[
breakers/get: returns the state and statistics of circuit breakers.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1...] subjects  the names of the breakers to read. Pass none to read the 1,000 most recently
                     updated breakers.
last     cursor    "" for the first page, then the cursor that the previous call returned

Returns  {cursor, rows}, with this row for each breaker:
         {subject, known, state, forced, wait_ms, since_ms, opened, window, totals, good, trials,
         own, thresholds, who, why}
         known     1 if Redis stores the breaker, or 0 if not, in which case it counts as closed
         wait_ms   how long until an open breaker allows a call
         window    {calls, failures} in the current sliding window
         totals    {calls, failures, rejected calls} since the breaker was created
         good      the number of successful trial calls while the breaker is half-open
         trials    the number of trial calls in progress
         own       1 if the breaker has custom thresholds, or 0 if it uses the defaults
         breakers/lib/breaker describes the other fields.
]]
--- @import THRESHOLDS, load_breaker from breakers/lib/breaker
--- @import try from lib/optional_commands

local SUBJECTS_MAX = 1000
local PAGE = 50
local cursor = table.remove(ARGV)
local index = KEYS[1] .. 'breakers'
local subjects = cursor ~= '' and cursor or table.concat(ARGV, ' ')
local rows = {}
if subjects == '' then
  subjects = table.concat(redis.call('ZREVRANGE', index, 0, SUBJECTS_MAX - 1), ' ')
end

local function describe(subject, breaker)
  return {
    subject,
    breaker.known and 1 or 0,
    breaker.state,
    breaker.forced or '',
    breaker.wait_ms(),
    breaker.since or '0',
    breaker.opened or '0',
    { breaker.window_totals() },
    { breaker.calls or '0', breaker.failures or '0', breaker.refused or '0' },
    breaker.good or '0',
    breaker.count_probes(),
    breaker.set and 1 or 0,
    breaker.set or THRESHOLDS,
    breaker.who or '',
    breaker.why or '',
  }
end

local are_named = #ARGV > 0
for at, subject in string.gmatch(subjects, '()([^ ]+)') do
  if #rows == PAGE then return { string.sub(subjects, at), rows } end
  local breaker = { known = false }
  if are_named or redis.call('TYPE', KEYS[1] .. 'breaker:' .. subject).ok == 'hash' then
    breaker = load_breaker(subject, true)
  end
  if not breaker.known then try('ZREM', index, subject) end -- The breaker has expired.
  if breaker.known or are_named then rows[#rows + 1] = describe(subject, breaker) end
end
return { '', rows }
