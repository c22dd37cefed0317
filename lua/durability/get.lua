--[[
durability/get: returns a shard's durability setting, and how many replicas are in sync.

KEYS[1]  root      prefix of every key of the shard

Returns  {setting, replicas}
         setting   "replicas" if calls wait for replication, "off" if not, or "" if never set
         replicas  the number of replicas in sync, or false if the server does not report them
]]
--- @include durability/lib/replicas
local setting, replication_id, expected_offset =
  unpack(redis.call('HMGET', KEYS[1] .. 'meta', 'durability', 'replication_id', 'expected_offset'))
local info = replication_info()
-- Report the replicas as unknown if INFO is denied, or if it gives their number without listing
-- them, as some hosted services do.
local is_hidden = not info
  or (info_value(info, 'connected_slaves:') ~= '0' and not info_value(info, 'slave0:'))
if is_hidden then return { setting or '', false } end
local is_same_server = replication_id == info_value(info, 'master_replid:')
return { setting or '', #replicas_at(info, is_same_server and tonumber(expected_offset) or 0) }
