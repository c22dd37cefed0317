--[[
sessions/erase: closes a session, or deletes it with its transcript.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   the session ID
ARGV[2]  action    "close" or "delete"

Returns  1 if the call must be repeated, else 0
]]
--- @import delete_session from sessions/lib/delete_session
--- @import close_session, load_session from sessions/lib/session

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
redis.call('PERSIST', KEYS[1] .. 'bus:sessions')
local session = load_session(ARG.session)
if session and session.state == 'open' then
  close_session(session, 'erased')
  return 1
end
return ARG.action == 'delete' and not delete_session(ARG.session) and 1 or 0
