--[[
supervisor/copy_settings: copies the fleet size and topology from the consensus store to Redis.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  id        the consensus store's ID
ARGV[2]  adopted   when an operator last detached the shard from a consensus store, as far as these
                   settings know. If the shard's `unbound` field has a later time, the settings are
                   outdated (see supervisor/lib/election_mode)
ARGV[3]  copy      the version of the settings in the store
ARGV[4]  size      the expected number of workers, or 0 if none is set
ARGV[5]  version   the topology's version, or 0 if none was ever set
ARGV[6]  at_ms     when the topology was set, in milliseconds since 1970
ARGV[7]  text      the topology as JSON, or "" if there is none
ARGV[8]  who       who set the topology, on one line
ARGV[9]  why       a single-line explanation
ARGV[10] summary   the topology in a few words, for the event

Returns  1 on success; the caller continues with supervisor/copy_overrides
         0 if Redis has newer settings; nothing was changed
         the error WRONGSTORE if the shard uses another consensus store
]]
--- @import BINDING_KEY from lib/epoch
--- @import binding_number, wrong_store_error from supervisor/lib/election_mode
--- @import write_topology from topology/lib/topology

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = wrong_store_error(ARG.id)
if refused then return refused end
if tonumber(ARG.adopted) < binding_number('unbound') then return 0 end
if tonumber(ARG.copy) < binding_number('copying') then return 0 end
redis.call('HSET', BINDING_KEY, 'copying', ARG.copy)
redis.call('HSET', KEYS[1] .. 'policy', 'expect', ARG.size)
local current_version, current_text =
  unpack(redis.call('HMGET', KEYS[1] .. 'topology', TOPOLOGY_FIELD.VERSION, 'text'))
if (current_version or '0') ~= ARG.version or (current_text or '') ~= ARG.text then
  write_topology('0', ARG.version, ARG.at_ms, ARG.text, ARG.who, ARG.why, ARG.summary)
end
return 1
