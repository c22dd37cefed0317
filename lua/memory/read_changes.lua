--[[
memory/read_changes: returns the ids of the entries that changed after a cursor.
Call it only on shard 0.

A cursor identifies the last change that the caller has read, by stream ID, entry ID and time. That
change may since have been trimmed from the stream, or lost in a failover. The caller must then find
the changed entries by comparing all versions; see memory/list_versions.

The script first removes expired entries. Removing an entry is a change that the caller must see,
because it makes the entry's earlier version current again.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  cursor      the cursor that the previous call returned, or '' in the first call

Returns  {status, cursor, ids}
         status      'done' if there are no further changes
                     'more' if the caller should call again
                     'lost' if the given cursor was not found; the new cursor is the newest change
]]
--- @import memory/lib/memory as memory

local PAGE = 500
local EXPIRE_MAX = 50
-- Use pcall, so that searches still work on a server that rejects writes.
local _, expired = pcall(memory.expire, EXPIRE_MAX)
if expired == EXPIRE_MAX then return { 'more', ARG.cursor, {} } end
local key = KEYS[1] .. 'memory:changes'

local function cursor(change)
  return change and change[1] .. ' ' .. table.concat(change[2], ' ') or ''
end

local from = string.match(ARG.cursor, '^%d+%-%d+')
local changes = from and redis.call('XRANGE', key, from, '+', 'COUNT', PAGE) or {}
if not from or cursor(changes[1]) ~= ARG.cursor then
  return { 'lost', cursor(redis.call('XREVRANGE', key, '+', '-', 'COUNT', 1)[1]), {} }
end
local ids = {}
for at = 2, #changes do
  ids[at - 1] = changes[at][2][1]
end
return { #changes == PAGE and 'more' or 'done', cursor(changes[#changes]), ids }
