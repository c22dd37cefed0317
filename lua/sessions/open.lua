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
ARGV[11...] participants  two arguments for each participant: its name, and its role or ""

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
--- @import add_participant, count_sessions, join_refusal, load_session from sessions/lib/session
--- @import touch_session from sessions/lib/session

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
return { 'ok', '' }
