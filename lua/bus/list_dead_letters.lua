--[[
bus/list_dead_letters: returns dead letters, newest first.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  before    the ID of the last dead letter that the caller has seen, or "+" to start at the
                   newest
ARGV[2]  limit     the maximum number of dead letters to return, from 1 to 500
ARGV[3]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, entries}. Each entry is one dead letter, as {id, {field, value, ...}}. DEAD_FIELD
         lists the fields.
]]
--- @import read_entries from lib/pages

local from = ARG.before == '+' and '+' or '(' .. ARG.before
return { read_entries('XREVRANGE', KEYS[1] .. 'bus:dead', ARG.cursor, from, ARG.limit) }
