--[[
topology/set: changes the topology of the agents, if it has the expected version.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  epoch     the leader's epoch, or "" for an operator
ARGV[2]  expect    the version that must be current (0 if none was ever set), or "" to skip the
                   check
ARGV[3]  text      the new topology as JSON, or "" to delete the topology
ARGV[4]  who       the author of the change, on one line
ARGV[5]  why       a single-line explanation
ARGV[6]  summary   the topology in a few words, for the event

Returns  {done, version}
         done      1 if the topology is now as requested; 0 on a version conflict
         version   the current version
         an error WRONGSTORE <url>: the topology is managed by the consensus store at <url>

The version grows even when a topology is deleted, so that clients with a cached copy notice.
]]
--- @once
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import wrong_store_error from supervisor/lib/election_mode
--- @import write_topology from topology/lib/topology

local key = KEYS[1] .. 'topology'
-- This no-op write lets the script keep writing when Redis is at maxmemory. Redis rejects a script
-- only if its first write needs memory.
redis.call('PERSIST', key)
local refused = stale_epoch_error(ARG.epoch) or wrong_store_error('')
if refused then return refused end

local version = tonumber(redis.call('HGET', key, TOPOLOGY_FIELD.VERSION) or '0') or 0
if ARG.expect ~= '' and tonumber(ARG.expect) ~= version then return { 0, version } end
if (redis.call('HGET', key, 'text') or '') == ARG.text then return { 1, version } end

version = version + 1
local epoch = ARG.epoch ~= '' and ARG.epoch or '0'
write_topology(epoch, version, string.format('%.0f', now), ARG.text, ARG.who, ARG.why, ARG.summary)
return { 1, version }
