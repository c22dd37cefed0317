--[[
sessions/update_participants: adds a participant to a session, invites one, or removes one.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   the session ID
ARGV[2]  verb      the agent's new state: "j" (joined), "i" (invited) or "l" (left)
ARGV[3]  name      the agent's name
ARGV[4]  role      the agent's role in the session, or "" for none
ARGV[5]  from      1 if a joining agent should also receive the earlier turns, or 0 for new turns
                   only

Returns  {status, detail}
         "ok"        the agent has the new state, and `detail` is the number of the latest turn
         "unknown"   there is no such session
         "closed"    the session is closed, and `detail` is the reason
         "nobody"    the joining agent has no mailbox
         "busy"      the joining agent participates in a thousand sessions already
         "crowded"   the session has its maximum number of participants
         "stranger"  the leaving agent does not participate

The other participants are notified by a "joined" or "left" turn. When the last participant has
left, or the turn limit is reached, the session is closed.
]]
--- @once
--- @guard use_reserve_if_asked from lib/reserve
--- @import add_notice, add_participant, close_after_last_turn from sessions/lib/session
--- @import close_if_over, close_session, count_sessions, join_refusal from sessions/lib/session
--- @import load_session, participants_of, pass_turn, remove_from_session from sessions/lib/session
--- @import touch_session, write_participant from sessions/lib/session

local new_state = ARG.verb
local name = ARG.name
local role = ARG.role
local session = close_if_over(load_session(ARG.session))
if not session then return { 'unknown', '' } end
local participants_key = KEYS[1] .. 'bus:participants:' .. session.id
local old_state = string.sub(redis.call('HGET', participants_key, name) or '-', 1, 1)
local needs_no_invitation = new_state == PARTICIPANT.INVITED and old_state == PARTICIPANT.JOINED
if new_state == old_state or needs_no_invitation then return { 'ok', tostring(session.turn) } end
if session.state ~= 'open' then return { 'closed', session.why } end

local function leave()
  if old_state ~= PARTICIPANT.JOINED and old_state ~= PARTICIPANT.INVITED then return 'stranger' end
  -- If it was this participant's turn, pass the turn on. The next speaker must then answer the
  -- "left" notice, which is added below.
  pass_turn(session, name, session.turn + 1)
  write_participant(session, name, PARTICIPANT.LEFT, role)
  if old_state == PARTICIPANT.JOINED then
    remove_from_session(session.id, name)
    count_sessions('participants', -1)
    add_notice(session, 'left', { name = name }, name)
    if #participants_of(session.id, PARTICIPANT.JOINED) == 0 then
      close_session(session, 'empty')
    end
  end
  return 'ok'
end

local function join()
  if old_state ~= PARTICIPANT.INVITED then -- An invited agent already counts towards the limit.
    local joined = participants_of(session.id, PARTICIPANT.JOINED)
    local invited = participants_of(session.id, PARTICIPANT.INVITED)
    if #joined + #invited >= session.people then return 'crowded' end
  end
  if new_state == PARTICIPANT.INVITED then
    write_participant(session, name, PARTICIPANT.INVITED, role)
    touch_session(session)
    return 'ok'
  end
  if role == '' and old_state == PARTICIPANT.INVITED then
    role = string.match(redis.call('HGET', participants_key, name), '^%l %d+ %d+ (.*)$')
  end
  local refused = join_refusal(name)
  if refused then return refused end
  add_participant(session, name, role, ARG.from == '1' and 0 or session.turn)
  if session.next == '' then
    redis.call('HSET', KEYS[1] .. 'bus:session:' .. session.id, 'next', name)
  end
  add_notice(session, 'joined', { name = name, role = role }, name)
  return 'ok'
end

local change = new_state == PARTICIPANT.LEFT and leave or join
local status = change()
close_after_last_turn(session)
return { status, tostring(session.turn) }
