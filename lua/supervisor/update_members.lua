--[[
supervisor/update_members: stores the leader's view of workers in the member list.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  epoch     the leader's epoch
ARGV[2]  memory    the failure detector's own state as JSON, or "" to keep the stored state
ARGV[3...] changes  four arguments for each change:
         verb      "add" adds the worker to the list, "set" updates it, "dead" also declares it
                   dead, and "drop" removes it
         worker    the worker's name
         last_seen_ms  the worker's last heartbeat that the leader has seen
         member    the worker's entry in HASH members, as JSON

Returns  {result, ...}, with one result for each change:
         ok        the change was stored
         alive     the verb was `dead`, but the worker has sent a newer heartbeat; nothing was
                   changed
         unknown   the verb was `set` or `dead`, but an operator has removed the worker from the
                   list

A dead worker is unregistered, and its claims end when their leases expire. If it sends another
heartbeat after all, the reply tells it to join the fleet again.
]]
--- @import stale_epoch_error from lib/epoch

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local members_key = KEYS[1] .. 'members'
local workers = KEYS[1] .. 'workers'
local replies = {}

local function remove_if_silent(worker, last_seen_ms)
  local beat = redis.call('ZSCORE', workers, worker)
  if beat and tonumber(beat) > tonumber(last_seen_ms) then return false end
  redis.call('ZREM', workers, worker)
  redis.call('DEL', KEYS[1] .. 'worker:' .. worker)
  return true
end

local function change(verb, worker, last_seen_ms, member)
  if verb == 'drop' then
    redis.call('HDEL', members_key, worker)
    return 'ok'
  end
  if verb ~= 'add' and redis.call('HEXISTS', members_key, worker) == 0 then return 'unknown' end
  if verb == 'dead' and not remove_if_silent(worker, last_seen_ms) then return 'alive' end
  redis.call('HSET', members_key, worker, member)
  return 'ok'
end

for i = ARG_INDEX.changes, #ARGV, 4 do
  replies[#replies + 1] = change(unpack(ARGV, i, i + 3))
end
if ARG.memory ~= '' then redis.call('HSET', members_key, '*detector_state', ARG.memory) end
return replies
