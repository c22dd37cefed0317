--[[
lib/read_only: rejects new work while STRING read-only exists.

supervisor/set_read_only sets the key. It blocks claims, and enqueues that are not forced.
Heartbeats, finishes, releases, cancels and all reads still work.

coordq/work/tasks/calls/read_only.py parses the stored value by position, and
coordq/engine/redis_errors.py parses the STOPPED error.
]]
-- Returns an error reply if the fleet is read-only, or nil. An enqueue passes its argument
-- `on_full`, which ends with "!" if the enqueue is forced.
local function read_only_error(on_full)
  if on_full and string.sub(on_full, -1) == '!' then return nil end
  local why = redis.call('GET', KEYS[1] .. 'read-only')
  return why and redis.error_reply('STOPPED ' .. why) or nil
end

return { read_only_error = read_only_error }
