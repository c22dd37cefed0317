--[[
topology/history: returns the last versions of the topology, newest first; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  cursor    "" to begin, then what the last call returned; a page has one version, which may
                   be large

Returns  {cursor, {{version, at_ms, who, why, text}, ...}}: up to 32, including the current one
]]
local at = tonumber(ARG.cursor) or 0
local entry = redis.call('LINDEX', KEYS[1] .. 'topology:past', at)
local version, at_ms, who, why, text =
  string.match(entry or '', '^(%d+) (%d+) ([^\n]*)\n([^\n]*)\n(.*)$')
return {
  entry and tostring(at + 1) or '',
  version and { { tonumber(version), at_ms, who, why, text } } or {},
}
