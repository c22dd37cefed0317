--[[
limits/get: returns the settings and current state of limiters.

KEYS[1]  root        prefix of every key of the shard

ARGV[1...] limiters  the limiters to read, each "<limit>" or "<limit>:<key>"

Returns  the current time, followed by one row per limiter:
         {now_ms, {limiter, own, text, paused_ms, held, spent, waiting, starts, wake_ms}, ...}
         own        1 if a limit is set for this exact name, otherwise 0
         text       the settings of the limit that applies (see limits/lib/limit_state), or false if
                    no limit applies
         paused_ms  the remaining pause; 0 if not paused, -1 if paused indefinitely
         held       how many permits are taken
         spent      the quota units in use, as a string
         waiting    how many tasks and steps are waiting
         starts     how many starts the rate allows now, up to 1,000; -1 if there is no rate
         wake_ms    the time until the next task may start. It is 0 if one may start now, and -1 if
                    a running task must end first.

Without arguments, the reply is {limiter, ...}: the names of up to 1,000 limiters that are set,
paused or have waiting tasks.
]]
--- @import now from lib/clock
--- @import limits/lib/limit_state as limits

local LIMITERS_MAX = 1000

local function all_limiters()
  local names, seen = {}, {}
  local defined = redis.call('HRANDFIELD', KEYS[1] .. 'limits', LIMITERS_MAX)
  local paused = redis.call('ZRANGE', KEYS[1] .. 'pauses', 0, LIMITERS_MAX - 1)
  local with_waiting =
    redis.call('SSCAN', KEYS[1] .. 'limits-with-waiting', 0, 'COUNT', LIMITERS_MAX)[2]
  for _, limiters in ipairs({ defined, paused, with_waiting }) do
    for _, limiter in ipairs(limiters) do
      -- "~asking" is not a real limiter. It holds the tasks that await a permit from shard 0.
      if not seen[limiter] and limiter ~= '~asking' and #names < LIMITERS_MAX then
        seen[limiter] = true
        names[#names + 1] = limiter
      end
    end
  end
  return names
end

if #ARGV == 0 then return all_limiters() end
local reply = { now }
for _, limiter in ipairs(ARGV) do
  reply[#reply + 1] = limits.describe(limiter)
end
return reply
