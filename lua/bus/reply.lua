--[[
bus/reply: sends a reply, or a part of one, to the client that made a request.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  nonce     a unique ID for this answer, shared by all of its parts. A task appends
                   "/<part>", because its replays cannot count the parts
ARGV[2]  asker     the requester, which reads STREAM bus:replies:<asker>
ARGV[3]  request   the ID of the message that is being answered
ARGV[4]  number    the position of this part within the answer, starting at 1
ARGV[5]  how       "part" if more parts follow, "last" for the final part, or "error" for a failure
ARGV[6]  sender    the name of the replying agent
ARGV[7]  body      the content of the reply, as JSON
ARGV[8]  group     the replying consumer group
ARGV[9]  question  the sequence number that the requester gave its request, or "" if the reply
                   stream is used for only one request
ARGV[10] session   the session in which the question was asked; "" for none
ARGV[11] logged    if the request belongs to a job, the reply's "<lane><channel> <header>" for the
                   job's log (see jobs/lib/log), and otherwise ""
ARGV[12] channel   the channel of the request
ARGV[13] tenant    the tenant of the request, or ""

Returns  always 1

The client deletes what it has read; unread replies expire a minute after the last one.

For a task that suspends while it waits, `asker` is its ID and `question` is OWN_SIGNAL.ANSWER.
]]
--- @import now_text from lib/clock
--- @import add_copy, renew_copies from bus/lib/message_copies
--- @import log_message from jobs/lib/log
--- @import send_own_signal from tasks/lib/own_signal

-- Returns the envelope of a reply outside a job. An erase finds its copy by the tenant.
local function header_for_copy()
  local kind = ARG.how == 'error' and 'reply-error' or 'reply'
  local id = ARG.request
  local fields = { i = id, c = id, f = ARG.sender, k = kind }
  if ARG.tenant ~= '' then fields.e = ARG.tenant end
  return '{"m":' .. now_text .. ',' .. string.sub(cjson.encode(fields), 2)
end

local REPLIES_KEPT_MS = 60000
local REPLIES_MAX = 10000
-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes. That
-- is safe, because replies expire soon.
redis.call('PERSIST', KEYS[1] .. 'lease')
local nonce_key = KEYS[1] .. 'bus:call-nonce:reply:' .. ARG.nonce .. ':' .. ARG.number
if not redis.call('SET', nonce_key, '1', 'NX', 'PX', REPEAT.WINDOW_MS) then return 1 end
local stream, header = string.match(ARG.logged, '^(%S+) (.+)$')
if stream then log_message(stream, nil, header .. '\n' .. ARG.body) end
if ARG.how ~= 'part' and ARG.sender ~= '' then
  add_copy(LANE.NORMAL .. ARG.channel, header or header_for_copy(), ARG.body)
  renew_copies()
end
if ARG.question == OWN_SIGNAL.ANSWER then
  if ARG.how == 'part' then return 1 end
  local answer = '{"kind":"' .. ARG.how .. '","sender":' .. cjson.encode(ARG.sender) .. ',"body":'
  send_own_signal(ARG.asker, OWN_SIGNAL.ANSWER .. ARG.request, answer .. ARG.body .. '}')
  return 1
end
local key = KEYS[1] .. 'bus:replies:' .. ARG.asker
-- stylua: ignore
redis.call(
  'XADD', key, 'MAXLEN', '~', REPLIES_MAX, '*',
  REPLY_FIELD.REQUEST, ARG.request,
  REPLY_FIELD.NUMBER, ARG.number,
  REPLY_FIELD.KIND, ARG.how,
  REPLY_FIELD.SENDER, ARG.sender,
  REPLY_FIELD.BODY, ARG.body,
  REPLY_FIELD.GROUP, ARG.group,
  REPLY_FIELD.DELIVERY, string.match(ARG.nonce, '^[^/]*'),
  REPLY_FIELD.QUESTION, ARG.question
)
redis.call('PEXPIRE', key, REPLIES_KEPT_MS)
-- Mark a session's question as failed, so that a retry can ask again. See sessions/lib/session.
local turn_nonces = ARG.how == 'error' and KEYS[1] .. 'bus:turn-nonces:' .. ARG.session
if turn_nonces and redis.call('EXISTS', turn_nonces) == 1 then
  redis.call('HSETNX', turn_nonces, '?' .. ARG.request, 'failed')
end
return 1
