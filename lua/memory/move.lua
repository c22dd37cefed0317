--[[
memory/move: takes entries or tombstones out of Redis, if they are still as the caller has read them; shard 0 only.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  epoch       of the leader; '' for a client
ARGV[2]  identity    of the caller's cold store; nothing happens if the fleet has another
ARGV[3]  action      'archive': the store has the entry now; for the store 'redis' its text stays
                     'drop': a cold entry that Redis has no room for, or one that the store knows as forgotten
                     'purge': the store has the tombstone now
                     'review': a cold entry leaves memory:review
ARGV[4...]           id, version and uses of each; at most 50

Returns  how many were changed
]]
--- @include lib/epoch
--- @include memory/lib/memory
local stale = stale_epoch_error(ARG.epoch)
if stale then return stale end
local root, action, in_redis, changed = memory.root, ARG.action, ARG.identity == 'redis', 0
if (redis.call('HGET', root .. 'store', 'identity') or ARG.identity) ~= ARG.identity then
  return 0
end
for at = 4, #ARGV, 3 do
  local id, version = ARGV[at], tonumber(ARGV[at + 1])
  local state = memory.read(id)
  local same = state and state.version == version
  if action == 'purge' then
    if memory.forgotten(id) == version then
      changed = changed + redis.call('ZREM', root .. 'forgotten', id)
    end
  elseif action == 'review' then
    if same or not state then changed = changed + redis.call('ZREM', root .. 'review', id) end
  elseif same and state.uses == tonumber(ARGV[at + 2]) then
    if action == 'archive' then memory.unload(id, in_redis) end
    if action == 'archive' or memory.retire(id) then changed = changed + 1 end
  end
end
if action == 'drop' and in_redis and changed > 0 then
  redis.pcall('HINCRBY', root .. 'totals', 'dropped', changed)
end
return changed
