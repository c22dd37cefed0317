--[[
lib/server_info: reads INFO, even on a server that does not let scripts call it.

Redis Cloud and Redis Software answer INFO only outside scripts. There the engine stores a copy in
STRING server-info before it runs a script that imports this module; see engine/copy_info. The
copy can be two seconds old, and has only the fields in coordq/engine/server_info.py.
]]
-- Returns the text of the given sections of INFO, or '' if it is not available.
local function read_info(...)
  local is_allowed, info = pcall(redis.call, 'INFO', ...) -- fakeredis has no INFO
  if is_allowed then return info end
  return redis.call('GET', KEYS[1] .. 'server-info') or ''
end

return { read_info = read_info }
