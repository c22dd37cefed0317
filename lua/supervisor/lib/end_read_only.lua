--[[
supervisor/lib/end_read_only: makes a shard writable again.

Nobody has to be woken: claims that were refused are repeated every second, see
tasks/lib/grant_claims.
]]
-- Returns whether it ended the mode. kind: only a mode that `operator`, `leader` or `voters` has
-- set; '' for any.
local function end_read_only(kind)
  local current = redis.call('GET', KEYS[1] .. 'read-only')
  if not current or string.sub(current, 1, #kind) ~= kind then return false end
  redis.call('DEL', KEYS[1] .. 'read-only')
  return true
end
