--[[
supervisor/use_lease_mode: switches a shard's leader election from a consensus store back to Redis.

In lease mode, which is the default, supervisors elect their leader with a lease in Redis. The
switch is rejected while a leader that the store has elected is still active.

KEYS[1]  root      prefix of every key of the shard

Returns  {changed, leader}
         changed   1 if this call detached the shard from its store; 0 if it had no store, or the
                   store has a leader
         leader    the name of the leader that prevented the switch, or ""

Topology, fleet size and overrides stay as they are, and the next store adopts them. The time of the
switch is recorded, so that a store's older settings are not copied back to Redis later. This is
done even if the shard seems to have no store, because Redis may just have lost its record of the
store.
]]
--- @once
--- @import now_us from lib/clock
--- @import BINDING_KEY, current_epoch from lib/epoch
--- @import binding_number from supervisor/lib/election_mode
--- @import end_read_only from supervisor/lib/end_read_only
--- @import get_leader from supervisor/lib/leader

local is_bound = redis.call('HEXISTS', BINDING_KEY, 'id') == 1
local was_announced = not is_bound and redis.call('HDEL', BINDING_KEY, 'announced') or 0
if not is_bound and binding_number('unbound') > 0 then return { was_announced, '' } end
local leader = is_bound and get_leader()
if leader then return { 0, leader.name } end
-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('UNLINK', BINDING_KEY, KEYS[1] .. 'agent-overrides')
local epoch = string.format('%.0f', math.max(current_epoch() + 1, now_us))
redis.call('HSET', BINDING_KEY, 'unbound', epoch)
if not is_bound then return { was_announced, '' } end
redis.call('SET', KEYS[1] .. 'epoch', epoch)
end_read_only('voters')
return { 1, '' }
