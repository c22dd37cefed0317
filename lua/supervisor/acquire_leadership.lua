--[[
supervisor/acquire_leadership: takes the leader's lease if it is free, or renews it.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  name      the supervisor's unique name
ARGV[2]  lease_ms  the length of the leader's lease
ARGV[3]  floor     the epoch must be higher than this value. A leader passes its epoch minus 1 to
                   keep it. Other candidates pass the highest epoch they know, or 0
ARGV[4]  settings  JSON: the settings that apply while this supervisor leads
ARGV[5]  info      JSON: the supervisor's host and process, for status listings

Returns  {leads, name, epoch, left_ms, since_ms, settings}
         leads     1 if the caller is the leader, 0 if another supervisor (`name`) is
         left_ms   the time remaining on the leader's lease
         since_ms  when the leader was elected, in milliseconds since 1970
         The script fails with WRONGSTORE <url> if the fleet elects its leader in the consensus
         store at that URL, and not in Redis.

A new epoch is max(last + 1, floor + 1, now in microseconds), so it grows even if a failover lost
the last epoch. If the winner retries after a lost reply, it gets the same epoch again. A leader
that renews its lease after a Redis failover gets a new epoch, see lib/epoch.
]]
--- @guard layout_error from lib/layout
--- @import now, now_us from lib/clock
--- @import current_epoch, invalid_epoch_error from lib/epoch
--- @import wrong_store_error from supervisor/lib/election_mode
--- @import announce_leader, get_leader, list_supervisor, note_leading from supervisor/lib/leader

local name = ARG.name
local lease_ms = tonumber(ARG.lease_ms)
local floor = tonumber(ARG.floor)

local function write_leader(epoch, since, settings)
  local record = table.concat({ name, epoch, since, settings }, ' ')
  redis.call('SET', KEYS[1] .. 'leader', record, 'PX', lease_ms)
  note_leading()
  return { 1, name, tonumber(epoch), lease_ms, tonumber(since), settings }
end

local function next_epoch(last)
  local epoch = string.format('%.0f', math.max(last + 1, floor + 1, now_us))
  redis.call('SET', KEYS[1] .. 'epoch', epoch)
  return epoch
end

local invalid = invalid_epoch_error(ARG.floor)
if invalid then return invalid end
-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
list_supervisor(name, lease_ms, ARG.info)
local refused = wrong_store_error('')
if refused then return refused end
local leader = get_leader()
if leader and leader.name ~= name then
  return {
    0,
    leader.name,
    tonumber(leader.epoch),
    redis.call('PTTL', KEYS[1] .. 'leader'),
    tonumber(leader.since),
    leader.settings,
  }
end
local last = current_epoch()
if leader and tonumber(leader.epoch) > floor and tonumber(leader.epoch) >= last then
  return write_leader(leader.epoch, leader.since, ARG.settings)
end
local epoch = next_epoch(last)
announce_leader(name, epoch)
return write_leader(epoch, string.format('%.0f', now), ARG.settings)
