--[[
topology/history: returns the last versions of the topology, newest first.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  cursor    "" to begin, then the cursor from the previous reply

Returns  {cursor, versions}. `cursor` is "" after the last page. `versions` has at most one item,
         {version, at_ms, who, why, text}, because a topology may be large. Up to 32 versions are
         stored, including the current one.
]]
local at = tonumber(ARG.cursor) or 0
local entry = redis.call('LINDEX', KEYS[1] .. 'topology:past', at)
local version, at_ms, who, why, text =
  string.match(entry or '', '^(%d+) (%d+) ([^\n]*)\n([^\n]*)\n(.*)$')
return {
  entry and tostring(at + 1) or '',
  version and { { tonumber(version), at_ms, who, why, text } } or {},
}
