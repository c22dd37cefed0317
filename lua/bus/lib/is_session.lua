--[[
bus/lib/is_session: tells sessions from other streams. See bus/lib/channel for their names.
]]
-- Whether a stream holds the turns of a session, which are kept as long as the session.
local function is_session(stream)
  return string.sub(stream, 2, 2) == CHANNEL.SESSION
end

return { is_session = is_session }
