--[[
jobs/read_stream: reads a page of any stream, for an erase to search. The entries may be large.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  key       the stream's key, without the root
ARGV[2]  from      the start of the range, as for XRANGE

Returns  the entries, as XRANGE does. There are none at the end of the stream
]]
--- @import read_entries from lib/pages

local ENTRIES_MAX = 100
local _, entries = read_entries('XRANGE', KEYS[1] .. ARG.key, '', ARG.from, ENTRIES_MAX)
return entries
