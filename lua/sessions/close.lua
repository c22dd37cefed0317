--[[
sessions/close: closes a session, whose transcript stays readable for its retention period.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   the session ID
ARGV[2]  why       a human-readable reason

Returns  "ok" if the session is now closed or already was, or "unknown" if it does not exist
]]
--- @once
--- @guard use_reserve_if_asked from lib/reserve
--- @import close_session, load_session from sessions/lib/session

local session = load_session(ARG.session)
if not session then return 'unknown' end
if session.state == 'open' then close_session(session, ARG.why) end
return 'ok'
