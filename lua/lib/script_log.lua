--[[
lib/script_log: queues a message from a script, for a worker or supervisor to log.

LIST script-log has the messages as JSON, until coordq/work/process/script_log.py takes them.
]]
-- Queues an error for logging. `entry` contains `message` and the log record's other fields.
local function log_error(entry)
  local ENTRIES_MAX = 20000
  local KEEP_MS = '86400000'
  local key = KEYS[1] .. 'script-log'
  local length = tonumber(redis.pcall('RPUSH', key, cjson.encode(entry))) or 0
  if length == 1 then redis.call('PEXPIRE', key, KEEP_MS) end
  if length <= ENTRIES_MAX then return end
  local message = 'further errors came too fast to be logged: see `coordq dead-letter list`'
  redis.call('LTRIM', key, 0, ENTRIES_MAX - 1)
  redis.call('RPUSH', key, cjson.encode({ message = message }))
end

return { log_error = log_error }
