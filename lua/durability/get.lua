--[[
durability/get: returns a shard's durability setting, and how many replicas are in sync.

KEYS[1]  root      prefix of every key of the shard

Returns  {setting, can_wait, replicas, ignored, missing}, or only the first two if the server does
         not report its replicas
         setting   the mode (see durability/set), or "" if it was never set
         can_wait  0 if the server lacks WAIT or denies it to this user, else 1
         replicas  the number of replicas in sync
         ignored   how many of those the mode "auto" does not wait for; see durability/lib/ratings
         missing   how many more replicas the last call had to wait for
]]
--- @import is_allowed from lib/optional_commands
--- @import read_ratings, without_ignored from durability/lib/ratings
--- @import info_value, replicas_at, replication_info from durability/lib/replicas

local META_KEY = KEYS[1] .. 'meta'

local setting, replication_id =
  unpack(redis.call('HMGET', META_KEY, 'durability', 'replication_id'))
local can_wait = is_allowed('WAIT', 0, 0) and 1 or 0
local info = replication_info()
-- Report the replicas as unknown if INFO is denied, or if it gives their number without listing
-- them, as some hosted services do.
local is_hidden = not info
  or (info_value(info, 'connected_slaves:') ~= '0' and not info_value(info, 'slave0:'))
if is_hidden then return { setting or '', can_wait } end

local is_same_server = replication_id == info_value(info, 'master_replid:')
local stored = is_same_server
    and redis.call('HMGET', META_KEY, 'expected_offset', 'ratings', 'required')
  or {}
local in_sync = replicas_at(info, tonumber(stored[1]) or 0)
local ignored = #in_sync - #without_ignored(read_ratings(stored[2], info), in_sync)
local _, required = string.gsub(stored[3] or '', ',@', '')
return { setting or '', can_wait, #in_sync, ignored, math.max(required - #in_sync + ignored, 0) }
