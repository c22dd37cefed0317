--[[
topology/lib/topology: stores a new version of the topology on shard 0.

HASH topology holds the current topology as JSON in `text`, and its version in `v`. The fields `at`
(in milliseconds), `who` and `why` describe the last change.

LIST topology:past holds the last 32 versions, newest first. Each element has three lines:
"<v> <at> <who>", then `why`, then `text`.

coordq/fleet/supervisor/stored_settings.py duplicates the topology's fields.
]]
--- @import add_leader_event from lib/leader_event

local HISTORY_MAX = 32

local function write_topology(epoch, version, at, text, who, why, summary)
  local history_key = KEYS[1] .. 'topology:past'
  -- stylua: ignore
  redis.call(
    'HSET', KEYS[1] .. 'topology',
    TOPOLOGY_FIELD.VERSION, version,
    'at', at,
    'who', who,
    'why', why,
    'text', text
  )
  local entry = version .. ' ' .. at .. ' ' .. who .. '\n' .. why .. '\n' .. text
  redis.call('LPUSH', history_key, entry)
  redis.call('LTRIM', history_key, 0, HISTORY_MAX - 1)
  local detail = 'version ' .. version .. ', ' .. summary .. ', by ' .. who
  if why ~= '' then detail = detail .. ': ' .. why end
  add_leader_event(epoch, 'topology-changed', 'topology', detail)
end

return { write_topology = write_topology }
