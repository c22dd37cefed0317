--[[
lib/optional_commands: runs commands that the server may lack, or may deny to the Redis user.

A denied command would leave an entry in the ACL LOG, so the permission is checked first.
]]
-- Returns whether the server has a command, and the user may run it with these arguments.
local function is_allowed(...)
  if not redis.acl_check_cmd then return true end
  local is_known, has_right = pcall(redis.acl_check_cmd, ...)
  return is_known and has_right
end

-- Returns the reply to a command, or nil if it fails or is denied.
local function try(...)
  if not is_allowed(...) then return nil end
  local reply = redis.pcall(...)
  if type(reply) == 'table' and reply.err then return nil end
  return reply
end

return { is_allowed = is_allowed, try = try }
