--[[
supervisor/lib/end_read_only: makes a shard writable again.

Workers need no wake-up, because they retry rejected claims every second. See
tasks/lib/grant_claims.
]]
-- Ends read-only mode if it was set by `kind`: 'operator', 'leader', 'voters', or '' for any.
-- Returns whether the mode was ended.
local function end_read_only(kind)
  local current = redis.call('GET', KEYS[1] .. 'read-only')
  if not current or string.sub(current, 1, #kind) ~= kind then return false end
  redis.call('DEL', KEYS[1] .. 'read-only')
  return true
end

return { end_read_only = end_read_only }
