--[[
lib/loss_log: counts items that were deleted to stay within a size limit, so a total can be logged.

ZSET script-log-losses holds a count for each "<owner>\t<what>". The owner is who lost the items,
such as "group billing", and <what> describes them, such as "dead letters". Each count stays until
coordq/work/process/script_log.py logs and removes it.
]]
-- Counts one evicted item. The total is logged later as "<owner> has lost its <count> oldest
-- <what>".
local function log_loss(owner, what)
  local LINES_MAX = 20
  local KEEP_MS = '86400000'
  local key = KEYS[1] .. 'script-log-losses'
  local line = owner .. '\t' .. what
  if redis.pcall('ZADD', key, 'XX', 'INCR', '1', line) then return end
  -- To keep the log short, combine any further owners into one line.
  if redis.call('ZCARD', key) >= LINES_MAX then line = 'the rest of the namespace\t' .. what end
  redis.call('ZINCRBY', key, '1', line)
  redis.call('PEXPIRE', key, KEEP_MS)
end

return { log_loss = log_loss }
