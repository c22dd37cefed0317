--[[
sessions/watch: lets a task wait until a session is closed or one of its speakers has failed.

The task then gets the signal OWN_SIGNAL.SESSION, with the same JSON that this script returns.

The first call after a retry of the task *resumes* a session in which a speaker has failed, or that
the task's cancel has closed. Each participant then reads on from its first unhandled turn.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   the session ID
ARGV[2]  task      the ID of the waiting task
ARGV[3]  retries   how often that task has been retried by hand

Returns  {status, ending, owner}. `owner` is the task whose cancel closes the session, or ""
         "ok"       `ending` is {"why", "failure"} as JSON if the wait is over already, else ""
         "unknown"  there is no such session
         "watched"  too many tasks wait for it
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now_text from lib/clock
--- @import mark_unread from bus/lib/group
--- @import check_timeout, close_if_over, count_sessions, ending_of from sessions/lib/session
--- @import load_session, participants_of, session_stream, touch_session from sessions/lib/session

local key = KEYS[1] .. 'bus:session:' .. ARG.session

local function deliver_again(name)
  local group, stream = CHANNEL.MAILBOX .. name, session_stream(ARG.session)
  local transcript = KEYS[1] .. 'bus:s:' .. stream
  -- A cancel may still be stopping this delivery; see bus/lib/redelivery.
  local held = redis.pcall('XPENDING', transcript, group)[2]
  if held then redis.call('HSET', key, 'held:' .. name, held) end
  local turn = string.match(redis.call('HGET', key, 'unhandled:' .. name) or '', '^%d+')
  if not turn then return end
  redis.call('HDEL', key, 'unhandled:' .. name)
  redis.pcall('XGROUP', 'SETID', transcript, group, (turn - 1) .. '-0')
  mark_unread(group, stream, 1)
end

local function resume(session)
  local is_open = session.state == 'open'
  local is_own_cancel = session.why == 'cancelled' and session.owner == ARG.task
  if not (is_open or is_own_cancel or session.why == 'speaker-failed') then return end
  redis.call('HDEL', key, 'failure', 'why', 'closed')
  local participants = participants_of(session.id, PARTICIPANT.JOINED)
  for _, participant in ipairs(participants) do
    deliver_again(participant.name)
    redis.call('ZADD', KEYS[1] .. 'bus:sessions:of:' .. participant.name, now_text, session.id)
  end
  if is_open then return end
  -- The closing notice does not count against the limit of turns.
  redis.call('HSET', key, 'state', 'open', 'turns', session.turns + 1)
  session.state = 'open'
  touch_session(session)
  count_sessions('sessions', 1)
  count_sessions('participants', #participants)
  if session.owner ~= '' and session.job ~= '' then
    redis.call('SADD', KEYS[1] .. 'job-sessions:' .. session.job, session.id)
  end
end

local WAITERS_MAX = 20
local session = close_if_over(load_session(ARG.session))
if not session then return { 'unknown', '', '' } end
if ARG.retries ~= (redis.call('HGET', key, 'retries:' .. ARG.task) or '0') then
  redis.call('HSET', key, 'retries:' .. ARG.task, ARG.retries)
  resume(session)
  session = close_if_over(load_session(ARG.session))
end
local ending = ending_of(session)
if ending or string.find(session.waiters, ARG.task, 1, true) then
  return { 'ok', ending or '', session.owner }
end
if #session.waiters >= WAITERS_MAX * LENGTH.ID then return { 'watched', '', '' } end
redis.call('HSET', key, 'waiters', session.waiters .. ARG.task)
check_timeout(session.id)
return { 'ok', '', session.owner }
