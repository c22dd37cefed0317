--[[
supervisor/confirm_leader: records on a shard which leader a consensus store has elected.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the new leader's epoch
ARGV[2]  server    the server ID that supervisor/register_candidate returned while the caller's
                   lease was still valid
ARGV[3]  id        the consensus store's ID
ARGV[4]  url       the consensus store's URL, without a password
ARGV[5]  lease_ms  for how long the caller counts as the leader unless it calls again
ARGV[6]  name      the supervisor's name
ARGV[7]  on_minority  what the shard should do if the consensus store has no reachable majority (see
                      supervisor/report_majority)
ARGV[8]  settings  the leader's settings as JSON on shard 0, and "" on other shards

Returns  1 on success
         an error DEPOSED if the epoch is too old, or the Redis server is no longer `server`
         an error WRONGSTORE if the shard uses another consensus store

Afterwards the shard accepts leaders' writes under this epoch only. The `server` check rejects a
call that was delayed until after a Redis failover. It needs no clock, and works even if the new
primary has missed all later elections.
]]
--- @import now from lib/clock
--- @import BINDING_KEY, current_epoch, invalid_epoch_error from lib/epoch
--- @import binding_number, wrong_store_error from supervisor/lib/election_mode
--- @import announce_leader, get_leader, note_leading from supervisor/lib/leader
--- @import note_majority from supervisor/lib/majority

local epoch = ARG.epoch
local name = ARG.name
-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = invalid_epoch_error(epoch) or wrong_store_error(ARG.id)
if refused then return refused end
local current = current_epoch()
local is_known = tonumber(epoch) == binding_number('epoch')
local least_epoch = is_known and current or current + 1
local is_same_server = redis.call('GET', KEYS[1] .. 'epoch-server') == ARG.server
if tonumber(epoch) < least_epoch or not is_same_server then
  return redis.error_reply(string.format('DEPOSED %.0f', current))
end
if not is_known then redis.call('HDEL', BINDING_KEY, 'copied') end
redis.call('SET', KEYS[1] .. 'epoch', epoch)
-- stylua: ignore
redis.call(
  'HSET', BINDING_KEY,
  'id', ARG.id,
  'url', ARG.url,
  'epoch', epoch,
  'on-minority', ARG.on_minority
)
if ARG.settings ~= '' then
  local leader = get_leader()
  local since = is_known and leader and leader.since or string.format('%.0f', now)
  local record = table.concat({ name, epoch, since, ARG.settings }, ' ')
  redis.call('SET', KEYS[1] .. 'leader', record, 'PX', ARG.lease_ms)
  if not is_known then announce_leader(name, epoch) end
  note_leading()
end
note_majority(name, tonumber(ARG.lease_ms))
return 1
