--[[
sessions/watch: lets a task wait until a session is closed or one of its speakers has failed.

The task then gets the signal OWN_SIGNAL.SESSION, with the same JSON that this script returns.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   the session ID
ARGV[2]  task      the ID of the waiting task

Returns  {status, ending}
         "ok"       `ending` is {"why", "failure"} as JSON if the wait is over already, else ""
         "unknown"  there is no such session
         "watched"  too many tasks wait for it
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import check_timeout, close_if_over, ending_of, load_session from sessions/lib/session

local WAITERS_MAX = 20
local session = close_if_over(load_session(ARG.session))
if not session then return { 'unknown', '' } end
local ending = ending_of(session)
if ending or string.find(session.waiters, ARG.task, 1, true) then return { 'ok', ending or '' } end
if #session.waiters >= WAITERS_MAX * LENGTH.ID then return { 'watched', '' } end
redis.call('HSET', KEYS[1] .. 'bus:session:' .. session.id, 'waiters', session.waiters .. ARG.task)
check_timeout(session.id)
return { 'ok', '' }
