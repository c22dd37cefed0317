--[[
sessions/open: opens a session with its first participants.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   the session ID
ARGV[2]  by        the agent that opens the session, or ""
ARGV[3]  about     the session's subject, as JSON
ARGV[4]  order     "free" if anyone may speak at any time, or "round-robin" to take turns
ARGV[5]  turns     the maximum number of turns
ARGV[6]  most      the maximum total bytes of all turns
ARGV[7]  people    the maximum number of participants
ARGV[8]  idle_ms   the session closes after this long without a turn
ARGV[9]  ttl_ms    how long the closed session is kept
ARGV[10] until_ms  the time from now until the session's deadline, or 0 for no deadline
ARGV[11] job       the job that opens the session, or ""
ARGV[12] tenant    the tenant for which it is opened, or ""
ARGV[13] owner     the task whose cancel closes the session, or ""
ARGV[14] cancels   1 if a cancel of the job closes the session, otherwise 0
ARGV[15] header    the envelope of a first turn, or "" for none. Its speaker is `by`
ARGV[16] body      the body of that turn, as JSON
ARGV[17...] participants  two arguments for each participant: its name, and its role or ""

Returns  {status, name}
         "ok"       success; any other status means that nothing was changed
         "nobody"   `name` has no mailbox
         "busy"     `name` participates in a thousand sessions already
         "crowded"  there are too many participants

Opening an existing session ID has no effect.
]]
--- @once
--- @guard replica_error from durability/lib/require_replica
--- @import now, now_text from lib/clock
--- @import cancel_reason from jobs/lib/members
--- @import TO_ALL, add_participant, add_spoken_turn, cancel_session from sessions/lib/session
--- @import close_after_last_turn, count_sessions, join_refusal from sessions/lib/session
--- @import load_session, pass_turn, touch_session from sessions/lib/session

local id = ARG.session
if redis.call('EXISTS', KEYS[1] .. 'bus:session:' .. id) == 1 then return { 'ok', '' } end
local participant_count = (#ARGV - ARG_INDEX.participants + 1) / 2
if participant_count > tonumber(ARG.people) then return { 'crowded', '' } end
for at = ARG_INDEX.participants, #ARGV, 2 do
  local refused = join_refusal(ARGV[at])
  if refused then return { refused, ARGV[at] } end
end
local until_ms = tonumber(ARG.until_ms)
-- stylua: ignore
redis.call(
  'HSET', KEYS[1] .. 'bus:session:' .. id,
  'state', 'open',
  'by', ARG.by,
  'about', ARG.about,
  'order', ARG.order,
  'turns', ARG.turns,
  'most', ARG.most,
  'people', ARG.people,
  'idle', ARG.idle_ms,
  'ttl', ARG.ttl_ms,
  'until', until_ms > 0 and string.format('%.0f', now + until_ms) or '0',
  'opened', now_text,
  'job', ARG.job,
  'tenant', ARG.tenant,
  'owner', ARG.owner,
  'turn', 0,
  'bytes', 0,
  'next', ARGV[ARG_INDEX.participants] or ''
)
local session = load_session(id)
for at = ARG_INDEX.participants, #ARGV, 2 do
  local name, role = ARGV[at], ARGV[at + 1]
  add_participant(session, name, role, 0)
end
touch_session(session)
count_sessions('sessions', 1)
if ARG.header ~= '' then
  add_spoken_turn(session, ARG.by, TO_ALL, ARG.header, ARG.body)
  redis.call('HSET', KEYS[1] .. 'bus:session:' .. id, 'turn_to_answer', session.turn)
  pass_turn(session, ARG.by, session.turn)
  close_after_last_turn(session)
end
if ARG.job ~= '' and ARG.cancels == '1' and session.state == 'open' then
  redis.call('SADD', KEYS[1] .. 'job-sessions:' .. ARG.job, id)
  if cancel_reason(ARG.job) then cancel_session(id) end
end
return { 'ok', '' }
