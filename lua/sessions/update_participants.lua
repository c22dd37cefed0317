--[[
sessions/update_participants: adds a participant to a session, invites one, or removes one.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   its id
ARGV[2]  verb      j joins | i is invited | l leaves
ARGV[3]  name      who
ARGV[4]  role      in the session; "" for none
ARGV[5]  from      j: 1 to read all turns before, 0 only those from now on

Returns  {verdict, detail}
         "ok", detail the number of the last turn | "unknown" there is no such session | "closed", detail why |
         "nobody": who joins has no mailbox | "busy": they participate in a thousand sessions already |
         "crowded": there is no room for one more | "stranger": who leaves does not participate

The others are told by turns of kind joined and left. When the last participant has left, the session is closed.
]]
--- @include sessions/lib/session
local verb, name, role = ARG.verb, ARG.name, ARG.role
local session = close_if_over(load_session(ARG.session))
if not session then return { 'unknown', '' } end
local participants_key = KEYS[1] .. 'bus:participants:' .. session.id
local status = string.sub(redis.call('HGET', participants_key, name) or '-', 1, 1)
if
  verb == 'l' and status == 'l'
  or verb == 'j' and status == 'j'
  or verb == 'i' and (status == 'i' or status == 'j')
then
  return { 'ok', tostring(session.turn) }
end
if session.state ~= 'open' then return { 'closed', session.why } end

local function leave()
  if status ~= 'j' and status ~= 'i' then return 'stranger' end
  pass_turn(session, name)
  write_participant(session, name, 'l', role)
  if status == 'j' then
    remove_from_session(session.id, name)
    count_sessions('participants', -1)
    add_notice(session, 'left', { name = name }, name)
    if #participants_of(session.id, 'j') == 0 then close_session(session, 'empty') end
  end
  return 'ok'
end

local function join()
  if
    status ~= 'i'
    and #participants_of(session.id, 'j') + #participants_of(session.id, 'i') >= session.people
  then
    return 'crowded'
  end
  if verb == 'i' then
    write_participant(session, name, 'i', role)
    touch_session(session)
    return 'ok'
  end
  if role == '' and status == 'i' then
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

local verdict = verb == 'l' and leave() or verb ~= 'l' and join()
return { verdict, tostring(session.turn) }
