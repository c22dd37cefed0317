--[[
sessions/get: returns a session and a page of its turns.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  session   the session ID
ARGV[2]  after     the number of the last turn that the caller has read, or 0 to read from the start
ARGV[3]  limit     the maximum number of turns to return, from 0 to 1,000
ARGV[4]  cursor    "" for the first page, and then the cursor from the previous reply

Returns  {cursor, turns, fields, participants, positions} for the first page, {cursor, turns} for
         later pages, or {""} if the session does not exist
         turns         the transcript's entries, as XRANGE returns them
         fields        the contents of HASH bus:session:<id> (see sessions/lib/session)
         participants  the contents of HASH bus:participants:<id>
         positions     three values for each participant: its name, the last turn delivered to it,
                       and the number of turns that it has not acknowledged

A session that has timed out is closed first.
]]
--- @import read_entries from lib/pages
--- @import close_if_over, load_session, session_stream from sessions/lib/session

close_if_over(load_session(ARG.session))
local fields = redis.call('HGETALL', KEYS[1] .. 'bus:session:' .. ARG.session)
if #fields == 0 then return { '' } end
local key = KEYS[1] .. 'bus:s:' .. session_stream(ARG.session)
local positions = {}
local cursor, turns = read_entries('XRANGE', key, ARG.cursor, '(' .. ARG.after .. '-0', ARG.limit)
if ARG.cursor ~= '' then return { cursor, turns } end
local groups = redis.pcall('XINFO', 'GROUPS', key)
for _, group in ipairs(groups.err and {} or groups) do
  local facts = {}
  for i = 1, #group, 2 do
    facts[group[i]] = group[i + 1]
  end
  local at = #positions
  positions[at + 1] = string.sub(facts.name, 2)
  positions[at + 2] = string.match(facts['last-delivered-id'], '^%d+')
  positions[at + 3] = facts.pending
end
return {
  cursor,
  turns,
  fields,
  redis.call('HGETALL', KEYS[1] .. 'bus:participants:' .. ARG.session),
  positions,
}
