--[[
sessions/lib/session: manages sessions: participants, whose turn it is, and the transcript.

A session is the channel ~<id>, and each message in it is a *turn*. A participant reads the session
through the consumer group of its mailbox, @<name>. Times are in milliseconds.

HASH bus:session:<id> has these fields:
  state   open or closed
  why     the reason why the session was closed
  about   the subject, as JSON
  by      the agent that opened the session
  opened  when the session was opened
  closed  when the session was closed
  turn    the number of the last turn
  turns   the maximum number of turns
  bytes   the total size of all turns' headers and bodies
  most    the maximum for `bytes`
  people  the maximum number of participants
  order   free or round-robin. With round-robin, participants address everyone in the order in which
          they joined, but may address individual participants at any time
  next    the next round-robin speaker
  turn_to_answer  the number of the turn that the next speaker must answer
  failure  "<name> <reason>" for the first participant that has failed to handle a turn
  job     the job that opened the session, or ""
  tenant  that job's tenant, or ""
  owner   the task whose cancel closes the session, or ""; see tasks/adopt
  waiters  the concatenated IDs of the tasks that wait for the end of the session
  unhandled:<name>  the first turn that a participant has failed to handle, or lost to a cancel
  held:<name>  the turn that a participant held when the session was resumed; see sessions/watch
  retries:<task>  how often a waiting task had been retried when it last resumed the session
  idle    the idle timeout
  ttl     how long the session is kept after it is closed
  until   the deadline, or 0 for none

HASH bus:participants:<id> maps each name to "<state> <at> <nth> <role>". <state> is a PARTICIPANT.
<at> is the session's last turn at the time when that state was set. <nth> is the participant's
position in the speaking order, from 0.

HASH bus:turn-nonces:<id> maps "<speaker> <nonce>" to "<turn> <message id>", so that a repeated call
adds no second turn. For a question, it also maps "?<message id>" to "answered" or "failed". A
retried handler may ask a failed question again.

STREAM bus:s:n~<id> is the transcript, which is kept as long as the session. The entry <turn>-0 has
a header, a body, the speaker and the recipients (see ENTRY_FIELD). The recipients are "*" for all
other participants, "-" for nobody, or " <name> <name> ".

These ZSETs list session IDs:
  bus:sessions            all sessions, scored by their last change
  bus:sessions:due        all sessions, scored by when sessions/cleanup must close or delete them
  bus:sessions:of:<name>  the open sessions of one participant

SET job-sessions:<job> has the open sessions that a cancel of the job closes.

coordq/fleet/bus/sessions/model.py parses participants and transcript entries by position.
]]
--- @import now, now_text from lib/clock
--- @import spend_work from lib/work
--- @import mark_unread from bus/lib/group
--- @import log_message from jobs/lib/log
--- @import send_own_signal from tasks/lib/own_signal

local SESSION_FIELDS = {
  'state',
  'why',
  'turn',
  'bytes',
  'turns',
  'most',
  'people',
  'order',
  'next',
  'turn_to_answer',
  'idle',
  'ttl',
  'until',
  'failure',
  'job',
  'owner',
  'waiters',
}

local TO_ALL = '*'
local TO_NOBODY = '-'

local function session_stream(id)
  return LANE.NORMAL .. CHANNEL.SESSION .. id
end

-- Adjusts the shard's counter of open sessions or of their participants.
local function count_sessions(what, by)
  redis.pcall('HINCRBY', KEYS[1] .. 'counters', what, by)
end

local function load_session(id)
  local read = redis.call('HMGET', KEYS[1] .. 'bus:session:' .. id, unpack(SESSION_FIELDS))
  if not read[1] then return nil end
  local session = { id = id }
  for i, field in ipairs(SESSION_FIELDS) do
    session[field] = read[i] or ''
  end
  for _, field in ipairs({ 'turn', 'bytes', 'turns', 'most', 'people', 'idle', 'ttl', 'until' }) do
    session[field] = tonumber(session[field]) or 0
  end
  return session
end

-- Returns the session's participants that have the given PARTICIPANT state, in no particular order.
local function participants_of(id, state)
  local participants = {}
  local all = redis.call('HGETALL', KEYS[1] .. 'bus:participants:' .. id)
  for i = 1, #all, 2 do
    local status, position = string.match(all[i + 1], '^(%l) %d+ (%d+) ')
    if status == state then
      participants[#participants + 1] = { name = all[i], nth = tonumber(position) }
    end
  end
  return participants
end

local function is_participant(id, name)
  local text = redis.call('HGET', KEYS[1] .. 'bus:participants:' .. id, name)
  return text and string.sub(text, 1, 1) == PARTICIPANT.JOINED
end

-- Stores a participant's state, keeping the participant's original position in the speaking order.
local function write_participant(session, name, state, role)
  local key = KEYS[1] .. 'bus:participants:' .. session.id
  local position = string.match(redis.call('HGET', key, name) or '', '^%l %d+ (%d+) ')
    or redis.call('HLEN', key)
  redis.call('HSET', key, name, state .. ' ' .. session.turn .. ' ' .. position .. ' ' .. role)
end

-- Stores when the session last changed, and when it has to be closed or deleted.
local function touch_session(session)
  local due = now + session.idle
  if session.state == 'closed' then
    due = now + session.ttl
  elseif session['until'] > 0 then
    due = math.min(due, session['until'])
  end
  redis.call('ZADD', KEYS[1] .. 'bus:sessions', now_text, session.id)
  redis.call('ZADD', KEYS[1] .. 'bus:sessions:due', string.format('%d', due), session.id)
end

-- Adds a turn, and lists it as unread for its recipients.
local function add_turn(session, speaker, recipients, header, body)
  local stream = session_stream(session.id)
  session.turn = session.turn + 1
  session.bytes = session.bytes + #header + #body
  local turn = string.format('%d', session.turn)
  -- stylua: ignore
  redis.call(
    'XADD', KEYS[1] .. 'bus:s:' .. stream, turn .. '-0',
    ENTRY_FIELD.HEADER, header,
    ENTRY_FIELD.BODY, body,
    ENTRY_FIELD.RECIPIENTS, recipients,
    ENTRY_FIELD.SPEAKER, speaker
  )
  -- stylua: ignore
  redis.call(
    'HSET', KEYS[1] .. 'bus:session:' .. session.id,
    'turn', turn,
    'bytes', string.format('%d', session.bytes)
  )
  touch_session(session)
  if recipients == TO_NOBODY then return end
  for _, participant in ipairs(participants_of(session.id, PARTICIPANT.JOINED)) do
    local is_addressed = recipients == TO_ALL
      or string.find(recipients, ' ' .. participant.name .. ' ', 1, true)
    if is_addressed and participant.name ~= speaker then
      mark_unread(CHANNEL.MAILBOX .. participant.name, stream, 1)
    end
  end
end

-- Adds a turn that an agent has said. Its header gets the session's owner, unless it has its own.
local function add_spoken_turn(session, speaker, recipients, header, body)
  if session.owner ~= '' and not string.find(header, ',"q":"', 1, true) then
    header = string.sub(header, 1, -2) .. ',"q":"' .. session.owner .. '"}'
  end
  add_turn(session, speaker, recipients, header, body)
  if string.find(header, ',"j":"', 1, true) then
    log_message(
      session_stream(session.id),
      session.turn .. '-0',
      header .. '\n' .. body,
      recipients
    )
  end
end

-- Adds a system message to the transcript. `kind` is "joined", "left" or "closed".
local function add_notice(session, kind, about, speaker)
  local header = { i = session.id .. '/' .. (session.turn + 1), k = kind }
  add_turn(session, speaker or '', TO_ALL, cjson.encode(header), cjson.encode(about))
end

-- Returns the participant who speaks after `name`, in the order of joining and wrapping around.
local function next_speaker(session, name)
  local participants = participants_of(session.id, PARTICIPANT.JOINED)
  table.sort(participants, function(a, b)
    return a.nth < b.nth
  end)
  for i, participant in ipairs(participants) do
    if participant.name == name then return participants[i % #participants + 1].name end
  end
  return participants[1] and participants[1].name or ''
end

-- Advances a round-robin session to the next speaker, who must answer turn `turn_to_answer`.
local function pass_turn(session, name, turn_to_answer)
  if session.order ~= 'round-robin' or session.next ~= name then return end
  session.next = next_speaker(session, name)
  local session_key = KEYS[1] .. 'bus:session:' .. session.id
  redis.call('HSET', session_key, 'next', session.next, 'turn_to_answer', turn_to_answer)
end

-- Returns how a session has ended as JSON, or nil while it is open and no speaker has failed.
local function ending_of(session)
  if session.state == 'open' and session.failure == '' then return nil end
  return cjson.encode({ why = session.why, failure = session.failure })
end

local function resume_waiters(session)
  if session.waiters == '' then return end
  for id in string.gmatch(session.waiters, string.rep('.', LENGTH.ID)) do
    send_own_signal(id, OWN_SIGNAL.SESSION .. session.id, ending_of(session))
    spend_work(WORK.PER_TRANSITION)
  end
  session.waiters = ''
  redis.call('HDEL', KEYS[1] .. 'bus:session:' .. session.id, 'waiters')
  redis.call('ZREM', KEYS[1] .. 'due', DUE.SESSION .. session.id)
end

-- Closes a session. No more turns can be added, but participants can still read the transcript.
local function close_session(session, why)
  local participants = participants_of(session.id, PARTICIPANT.JOINED)
  session.state = 'closed'
  session.why = why
  -- stylua: ignore
  redis.call(
    'HSET', KEYS[1] .. 'bus:session:' .. session.id,
    'state', 'closed',
    'why', why,
    'closed', now_text
  )
  add_notice(session, 'closed', { why = why })
  count_sessions('sessions', -1)
  if #participants > 0 then count_sessions('participants', -#participants) end
  for _, participant in ipairs(participants) do
    redis.call('ZREM', KEYS[1] .. 'bus:sessions:of:' .. participant.name, session.id)
  end
  if session.job ~= '' then
    redis.call('SREM', KEYS[1] .. 'job-sessions:' .. session.job, session.id)
  end
  resume_waiters(session)
end

local function cancel_session(id)
  local session = load_session(id)
  if not session or session.state ~= 'open' then return end
  close_session(session, 'cancelled')
  spend_work(15 + 5 * redis.call('HLEN', KEYS[1] .. 'bus:participants:' .. id))
end

-- Closes an open session that has reached its turn limit. The closing notice adds one more turn.
local function close_after_last_turn(session)
  if session.state == 'open' and session.turn >= session.turns then
    close_session(session, 'max-turns')
  end
end

-- If a dead-lettered turn was a question, marks the question as failed. A retry of the asking
-- handler can then ask again, instead of being deduplicated.
local function record_if_question_failed(id, header)
  local is_question = string.find(header, ',"r":"', 1, true)
  if not is_question then return end
  local message_id = string.sub(header, 7, 28) -- a header begins with {"i":"<id>"
  redis.call('HSETNX', KEYS[1] .. 'bus:turn-nonces:' .. id, '?' .. message_id, 'failed')
end

local function note_unhandled(session, name, entry_id)
  redis.call('HSETNX', KEYS[1] .. 'bus:session:' .. session.id, 'unhandled:' .. name, entry_id)
end

-- Records the first participant that has failed to handle a turn. A round-robin session is closed
-- if that was the turn to be answered. Nobody else may speak, so the session would otherwise be
-- stuck until its idle timeout.
local function record_failed_speaker(session, name, entry_id, reason)
  if not session then return end
  note_unhandled(session, name, entry_id)
  if session.state ~= 'open' then return end
  if session.failure == '' then
    session.failure = name .. ' ' .. string.match(reason, '^[^\31]*')
    redis.call('HSET', KEYS[1] .. 'bus:session:' .. session.id, 'failure', session.failure)
  end
  if session.next == name and session.turn_to_answer .. '-0' == entry_id then
    close_session(session, 'speaker-failed')
  end
  resume_waiters(session)
end

-- Closes a session that has timed out, without waiting for a supervisor. Returns the session.
local function close_if_over(session)
  if not session or session.state ~= 'open' then return session end
  local due = tonumber(redis.call('ZSCORE', KEYS[1] .. 'bus:sessions:due', session.id) or math.huge)
  local is_late = session['until'] > 0 and now >= session['until']
  if is_late or due <= now then
    -- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
    redis.call('PERSIST', KEYS[1] .. 'bus:sessions')
    close_session(session, is_late and 'deadline' or 'idle')
  end
  return session
end

-- Closes a session that has timed out, or else sets the timer that calls this function again. A
-- task that waits for the session thus needs no supervisor.
local function check_timeout(id)
  local session = close_if_over(load_session(id))
  local is_awaited = session and session.waiters ~= ''
  local due = is_awaited and redis.call('ZSCORE', KEYS[1] .. 'bus:sessions:due', id)
  if due then redis.call('ZADD', KEYS[1] .. 'due', due, DUE.SESSION .. id) end
end

-- Returns nil if an agent may join a session. Otherwise returns 'nobody' if the agent has no
-- mailbox, or 'busy' if it is in too many sessions.
local function join_refusal(name)
  local OPEN_MAX = 1000
  if redis.call('HEXISTS', KEYS[1] .. 'bus:groups', CHANNEL.MAILBOX .. name) == 0 then
    return 'nobody'
  end
  if redis.call('ZCARD', KEYS[1] .. 'bus:sessions:of:' .. name) >= OPEN_MAX then return 'busy' end
end

-- Adds a participant, who receives every turn after turn number `from`.
local function add_participant(session, name, role, from)
  local group = CHANNEL.MAILBOX .. name
  local key = KEYS[1] .. 'bus:s:' .. session_stream(session.id)
  redis.pcall('XGROUP', 'DESTROY', key, group)
  redis.call('XGROUP', 'CREATE', key, group, from .. '-0', 'MKSTREAM')
  local groups_key = KEYS[1] .. 'bus:channel-groups:' .. CHANNEL.SESSION .. session.id
  redis.call('HSET', groups_key, group, MEMBERSHIP.ACTIVE)
  write_participant(session, name, PARTICIPANT.JOINED, role)
  count_sessions('participants', 1)
  redis.call('ZADD', KEYS[1] .. 'bus:sessions:of:' .. name, now_text, session.id)
  if from < session.turn then mark_unread(group, session_stream(session.id), 1) end
end

-- Detaches a participant's mailbox from a session, and discards its pending deliveries.
local function remove_from_session(id, name)
  local group = CHANNEL.MAILBOX .. name
  local stream = session_stream(id)
  for _, pending in
    ipairs(redis.pcall('XPENDING', KEYS[1] .. 'bus:s:' .. stream, group, '-', '+', 1000))
  do
    redis.call('ZREM', KEYS[1] .. 'bus:in-flight:' .. group, stream .. ' ' .. pending[1])
  end
  redis.pcall('XGROUP', 'DESTROY', KEYS[1] .. 'bus:s:' .. stream, group)
  redis.call('ZREM', KEYS[1] .. 'bus:unread-index:' .. group, stream)
  redis.call('HDEL', KEYS[1] .. 'bus:channel-groups:' .. CHANNEL.SESSION .. id, group)
  redis.call('ZREM', KEYS[1] .. 'bus:sessions:of:' .. name, id)
  -- A new turn creates the wake-up key even if the participant's mailbox has been removed. Delete
  -- the key in that case, or it would leak.
  if redis.call('HEXISTS', KEYS[1] .. 'bus:groups', group) == 0 then
    redis.call('UNLINK', KEYS[1] .. 'bus:marker:' .. group)
  end
end

return {
  TO_ALL = TO_ALL,
  TO_NOBODY = TO_NOBODY,
  session_stream = session_stream,
  count_sessions = count_sessions,
  load_session = load_session,
  participants_of = participants_of,
  is_participant = is_participant,
  write_participant = write_participant,
  touch_session = touch_session,
  add_spoken_turn = add_spoken_turn,
  add_notice = add_notice,
  pass_turn = pass_turn,
  ending_of = ending_of,
  close_session = close_session,
  cancel_session = cancel_session,
  check_timeout = check_timeout,
  close_after_last_turn = close_after_last_turn,
  record_if_question_failed = record_if_question_failed,
  note_unhandled = note_unhandled,
  record_failed_speaker = record_failed_speaker,
  close_if_over = close_if_over,
  join_refusal = join_refusal,
  add_participant = add_participant,
  remove_from_session = remove_from_session,
}
