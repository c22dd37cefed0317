--[[
breakers/override: forces a breaker open or closed, or resets it.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  subject   the breaker's name
ARGV[2]  what      "open" or "closed" forces that state. "reset" closes the breaker, clears its
                   window, and resumes automatic operation
ARGV[3]  who       the operator's name, without line breaks
ARGV[4]  why       a single-line explanation

Returns  1 if anything changed, otherwise 0
]]
--- @once
--- @import load_breaker from breakers/lib/breaker

local what = ARG.what
local breaker = load_breaker(ARG.subject)
local why = ARG.why ~= '' and ': ' .. ARG.why or ''
local changed = 0
if what == 'reset' then
  local calls = breaker.window_totals()
  if breaker.forced or breaker.state ~= 'closed' or calls > 0 then changed = 1 end
  redis.call('HDEL', breaker.key, 'forced', 'who')
  breaker.forced = nil
  if changed == 1 then breaker.change_state('closed', 'reset by ' .. ARG.who .. why) end
elseif breaker.forced ~= what then
  changed = 1
  breaker.forced = what
  breaker.set_fields('forced', what, 'who', ARG.who)
  breaker.change_state(what, 'forced by ' .. ARG.who .. why)
end
if breaker.known or changed == 1 then breaker.touch() end
return changed
