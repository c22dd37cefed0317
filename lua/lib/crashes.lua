--[[
lib/crashes: remembers which processes have crashed lately, for `coordq doctor` and the dashboard.

The ZSET crashes maps each process name to the time of its crash. The stream of events cannot
answer this question, because a busy fleet overwrites that stream within seconds.
]]
--- @import now from lib/clock

local CRASHES_KEPT = 1000
local CRASHES_KEPT_MS = 3600000

local function record_crash(name)
  local key = KEYS[1] .. 'crashes'
  redis.pcall('ZADD', key, now, name)
  redis.pcall('ZREMRANGEBYRANK', key, 0, -CRASHES_KEPT - 1)
  redis.pcall('PEXPIRE', key, CRASHES_KEPT_MS)
end

return { record_crash = record_crash }
