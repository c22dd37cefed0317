--[[
tasks/remove_unused_tenants: finds or removes tenants that have started no task for some time.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch
ARGV[2]  action    "find" to report the unused tenants, or "remove" to also remove them
ARGV[3]  unused_ms how long a tenant must have gone without starting a task
ARGV[4...] tenants up to 100 tenants that have neither ready tasks nor a per-queue weight

Returns  a list of the given tenants that are unused on this shard, or unknown to it

HASH tenants-unused maps each tenant to "<since_ms> <number of started tasks>". Whenever this script
sees that the number has changed, it resets <since_ms>. That way, starting a task does not have to
store a timestamp. The caller removes a tenant only if all shards report it as unused. A removed
tenant is registered again when one of its tasks starts.
]]
--- @import now, now_text from lib/clock
--- @import stale_epoch_error from lib/epoch

local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
-- Only tenants with this default weight are removed. A weight of 1 that a user has set is stored as
-- "1.0", so such a tenant is kept.
local DEFAULT_WEIGHT = '1'
local weights_key = KEYS[1] .. 'tenants'
local starts_key = KEYS[1] .. 'tenant-starts'
local unused_key = KEYS[1] .. 'tenants-unused'

local function is_unused(tenant)
  local weight = redis.call('HGET', weights_key, tenant)
  if not weight then return true end
  if weight ~= DEFAULT_WEIGHT then return false end
  local starts = redis.call('HGET', starts_key, tenant) or '0'
  local last_look = redis.call('HGET', unused_key, tenant) or ''
  local since, starts_then = string.match(last_look, '^(%d+) (.*)$')
  if starts_then ~= starts then
    redis.call('HSET', unused_key, tenant, now_text .. ' ' .. starts)
    return false
  end
  return now - since >= tonumber(ARG.unused_ms)
end

local unused = {}
for at = ARG_INDEX.tenants, #ARGV do
  if is_unused(ARGV[at]) then unused[#unused + 1] = ARGV[at] end
end
if ARG.action == 'remove' and #unused > 0 then
  for _, key in ipairs({ weights_key, starts_key, unused_key }) do
    redis.call('HDEL', key, unpack(unused))
  end
end
return unused
