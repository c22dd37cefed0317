--[[
memory/move: archives or deletes memory entries, or deletes their tombstones.
Call it only on shard 0.

An entry is skipped if it has changed since the caller read it. memory/lib/memory explains the tiers
and the cold store.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  epoch       the leader's epoch, or '' for a client
ARGV[2]  identity    the identity of the caller's cold store. The script does nothing if the fleet
                     uses a different store.
ARGV[3]  action      'archive': makes an entry cold, after the caller has copied it to the cold
                     store. Without a cold store (identity 'redis'), its body stays in Redis
                     'drop': deletes an entry that has a tombstone in the cold store
                     'purge': deletes a tombstone that was copied to the cold store
                     'review': removes an entry that the leader has reviewed from memory:review
ARGV[4...] entries   three values for each of up to 50 entries: the ID, version and use count that
                     the caller has read

Returns  the number of entries to which the action was applied
]]
--- @import stale_epoch_error from lib/epoch
--- @import memory/lib/memory as memory

local stale = stale_epoch_error(ARG.epoch)
if stale then return stale end
local root = memory.root
local action = ARG.action
local in_redis = ARG.identity == 'redis'
local changed = 0
if (redis.call('HGET', root .. 'store', 'identity') or ARG.identity) ~= ARG.identity then
  return 0
end

-- Applies the action to one entry. Returns whether that has changed it.
local function move(id, version, uses)
  if action == 'purge' then
    if memory.forgotten(id) ~= version then return false end
    return redis.call('ZREM', root .. 'forgotten', id) == 1
  end
  local state = memory.read(id)
  if state and state.version ~= version then return false end
  if action == 'review' then return redis.call('ZREM', root .. 'review', id) == 1 end
  if not state or state.uses ~= uses then return false end
  if action ~= 'archive' then return memory.retire(id) end -- The only remaining action is 'drop'.
  memory.unload(id, state, in_redis)
  return true
end

for at = ARG_INDEX.entries, #ARGV, 3 do
  local id, version, uses = unpack(ARGV, at, at + 2)
  if move(id, tonumber(version), tonumber(uses)) then changed = changed + 1 end
end
return changed
