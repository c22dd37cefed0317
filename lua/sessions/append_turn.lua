--[[
sessions/append_turn: adds a participant's message to a session.

A turn is one message in the session's transcript.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   the session ID
ARGV[2]  nonce     deduplicates the turn. Pass a new value for each turn, and the same value when
                   retrying after a lost reply or a crash. A handler passes "<position> <content>".
                   For a round-robin turn, <content> is ignored, so that a retry with different
                   content does not count as speaking again
ARGV[3]  speaker   the speaking agent's name
ARGV[4]  to        the recipients: "" for all other participants, or " <name> <name> "
ARGV[5]  expects   the expected number of the latest turn, or -1 to skip this check
ARGV[6]  message   the message ID
ARGV[7]  asker     if the turn answers a question, the client that asked (see bus/reply), otherwise
                   "". An answer is delivered only to that client
ARGV[8]  request   for an answer, the message ID of the question
ARGV[9]  delivery  the nonce of the earlier parts of the answer, as in bus/reply, or "" for none
ARGV[10] header    the encoded message envelope
ARGV[11] body      the message body, as JSON
ARGV[12] is_last   1 to close the session after this turn, otherwise 0

Returns  {status, detail, message}
         "ok"         followed by the turn's number and message ID. A retry gets the same values as
                      the first call
         "unknown"    there is no such session
         "closed"     the session is closed, and `detail` is the reason
         "stranger"   the speaker is not a participant
         "absent"     the recipient named in `detail` is not a participant
         "conflict"   the latest turn is number `detail`, which differs from `expects`
         "not-yours"  the session is round-robin, and the agent named in `detail` must speak next

The session is closed when it reaches its turn limit, or when a turn would exceed its byte limit.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import TO_ALL, TO_NOBODY, add_spoken_turn, close_after_last_turn from sessions/lib/session
--- @import close_if_over, close_session, is_participant, load_session from sessions/lib/session
--- @import pass_turn from sessions/lib/session

local speaker = ARG.speaker
local to = ARG.to
local asker = ARG.asker
local nonces_key = KEYS[1] .. 'bus:turn-nonces:' .. ARG.session
local session = close_if_over(load_session(ARG.session))
local in_round = session and session.order == 'round-robin' and asker == '' and to == ''
local nonce = speaker .. ' ' .. (in_round and string.match(ARG.nonce, '^[^ ]*') or ARG.nonce)
local previous = redis.call('HGET', nonces_key, nonce)
if previous then
  local turn, message = string.match(previous, '^(%d+) (.*)$')
  local asks_again = message ~= ARG.message
    and redis.call('HGET', nonces_key, '?' .. message) == 'failed'
  if not asks_again then return { 'ok', turn, message } end
end

local function refusal()
  if not session then return 'unknown', '' end
  if session.state ~= 'open' then return 'closed', session.why end
  if not is_participant(session.id, speaker) then return 'stranger', '' end
  for name in string.gmatch(to, '[^ ]+') do
    if not is_participant(session.id, name) then return 'absent', name end
  end
  local expected = tonumber(ARG.expects)
  if expected >= 0 and expected ~= session.turn then return 'conflict', tostring(session.turn) end
  if in_round and session.next ~= speaker then return 'not-yours', session.next end
end

local function recipients()
  if asker ~= '' then return TO_NOBODY end
  if to == '' then return TO_ALL end
  return to
end

-- Sends an answer turn to the reply stream of the client that asked the question.
local function add_reply()
  local REPLIES_MS = 60000
  local key = KEYS[1] .. 'bus:replies:' .. asker
  -- stylua: ignore
  redis.call(
    'XADD', key, '*',
    REPLY_FIELD.REQUEST, ARG.request,
    REPLY_FIELD.NUMBER, session.turn,
    REPLY_FIELD.KIND, 'last',
    REPLY_FIELD.SENDER, speaker,
    REPLY_FIELD.BODY, ARG.body,
    REPLY_FIELD.GROUP, CHANNEL.MAILBOX .. speaker,
    REPLY_FIELD.DELIVERY, ARG.delivery
  )
  redis.call('PEXPIRE', key, REPLIES_MS)
  redis.call('HSET', nonces_key, '?' .. ARG.request, 'answered')
end

local status, detail = refusal()
if status then return { status, detail, '' } end
if session.bytes + #ARG.header + #ARG.body > session.most then
  close_session(session, 'max-bytes')
  return { 'closed', 'max-bytes', '' }
end
add_spoken_turn(session, speaker, recipients(), ARG.header, ARG.body)
redis.call('HSET', nonces_key, nonce, session.turn .. ' ' .. ARG.message)
if asker ~= '' then
  add_reply()
elseif to == '' then
  pass_turn(session, speaker, session.turn)
end
local turn = tostring(session.turn)
if ARG.is_last == '1' then close_session(session, 'closed') end
close_after_last_turn(session)
return { 'ok', turn, ARG.message }
