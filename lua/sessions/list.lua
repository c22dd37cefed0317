--[[
sessions/list: returns a page of the shard's sessions, most recently changed first.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      an agent's name to list only its open sessions, or "" to list all sessions
ARGV[2]  offset    how many sessions to skip
ARGV[3]  limit     the page size, from 1 to 500

Returns  a list with {id, changed_ms, fields, participant_count} for each session. `fields` is the
         contents of the session's HASH (see sessions/lib/session).

A session that has timed out is reported as closed, even if it has not been closed yet.
]]
--- @import now from lib/clock

local offset = tonumber(ARG.offset)
local key = ARG.name == '' and 'bus:sessions' or 'bus:sessions:of:' .. ARG.name
local page = redis.call('ZREVRANGE', KEYS[1] .. key, offset, offset + ARG.limit - 1)
local rows = {}
for i, id in ipairs(page) do
  local participants = 0
  for _, text in ipairs(redis.call('HVALS', KEYS[1] .. 'bus:participants:' .. id)) do
    if string.sub(text, 1, 1) == PARTICIPANT.JOINED then participants = participants + 1 end
  end
  local fields = redis.pcall('HGETALL', KEYS[1] .. 'bus:session:' .. id)
  local due = redis.call('ZSCORE', KEYS[1] .. 'bus:sessions:due', id)
  if due and tonumber(due) <= now then
    for at = 1, #fields, 2 do
      if fields[at] == 'state' then fields[at + 1] = 'closed' end
    end
  end
  rows[i] = {
    id,
    redis.call('ZSCORE', KEYS[1] .. 'bus:sessions', id) or '0',
    fields.err and {} or fields,
    participants,
  }
end
return rows
