--[[
supervisor/copy_settings: copies fleet size and topology from the consensus store; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        of the store
ARGV[2]  adopted   the `unbound` time of supervisor/lib/election_mode that these settings know of
ARGV[3]  copy      the version of the settings in the store
ARGV[4]  size      how many workers there should be; 0 for no setting
ARGV[5]  version   of the topology; 0: none was ever set
ARGV[6]  at_ms     when it was set, in milliseconds since 1970
ARGV[7]  text      the topology, JSON; "" for none
ARGV[8]  who       who set it, on one line
ARGV[9]  why       text on one line
ARGV[10] summary   the topology in a few words, for the event

Returns  1 go on with supervisor/copy_overrides; 0 Redis has newer settings, nothing was changed; an
         error WRONGSTORE
]]
--- @include supervisor/lib/election_mode
--- @include topology/lib/topology
-- A full Redis allows this first write, and then all others: operators can act when Redis is full.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = wrong_store_error(ARG.id)
if refused then return refused end
if
  tonumber(ARG.adopted) < binding_number('unbound')
  or tonumber(ARG.copy) < binding_number('copying')
then
  return 0
end
redis.call('HSET', BINDING_KEY, 'copying', ARG.copy)
redis.call('HSET', KEYS[1] .. 'policy', 'expect', ARG.size)
local current_version, current_text =
  unpack(redis.call('HMGET', KEYS[1] .. 'topology', TOPOLOGY_FIELD.VERSION, 'text'))
if (current_version or '0') ~= ARG.version or (current_text or '') ~= ARG.text then
  write_topology('0', ARG.version, ARG.at_ms, ARG.text, ARG.who, ARG.why, ARG.summary)
end
return 1
