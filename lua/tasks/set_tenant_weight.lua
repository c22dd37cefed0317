--[[
tasks/set_tenant_weight: sets or deletes a tenant's weight, for one queue or for all queues.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  tenant    the tenant name
ARGV[2]  weight    the new weight, from 0.001 to 1000, or "" to delete the weight. With a `queue`,
                   deleting restores the tenant's general weight there. Without a `queue`, it
                   deletes the tenant, which starts over with weight 1
ARGV[3]  queue     the queue to which the weight applies, or "" to set the tenant's general weight
ARGV[4]  cursor    "" to begin, then the cursor from the previous reply

Returns  {cursor, known}
         known     1 if a weight was already stored, else 0. It is always 0 after the first page
         cursor    "" after the last page

The new weight also moves the tenant's next turn; see tasks/lib/tenant_fairness. For example,
doubling the weight halves the tenant's remaining wait. Only the first call scales the wait like
this, because scaling is not idempotent. Later pages instead cap the wait at one turn under the new
weight. A deleted tenant that has ready tasks stays known, with the weight 1.
]]
--- @once
--- @guard layout_error from lib/layout
--- @import read_cursor, scan_members from lib/pages
--- @import spend_work from lib/work
--- @import get_queue_settings from tasks/lib/queue
--- @import tasks/lib/tenant_fairness as fairness

local tenant = ARG.tenant
local weight = ARG.weight
local only_queue = ARG.queue
local is_first_page = ARG.cursor == ''
local general_key = KEYS[1] .. 'tenants'
local state = read_cursor(ARG.cursor)
local has_tasks = false
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', general_key)
local key = only_queue == '' and general_key or KEYS[1] .. 'weights:' .. only_queue
local old_general = redis.call('HGET', general_key, tenant)
local old_weight = redis.call('HGET', key, tenant)

local function store_weight()
  -- Restart the idle period after which tasks/remove_unused_tenants removes the tenant.
  redis.call('HDEL', KEYS[1] .. 'tenants-unused', tenant)
  if weight ~= '' then return redis.call('HSET', key, tenant, weight) end
  redis.call('HDEL', key, tenant)
  if only_queue == '' then redis.call('HDEL', KEYS[1] .. 'tenant-starts', tenant) end
end

-- Adjusts the tenant's place in line to its new weight, in each of a queue's ready lists; see
-- tasks/lib/tenant_fairness.
local function move_passes(queue, lists)
  local queue_weight = only_queue == ''
    and redis.call('HGET', KEYS[1] .. 'weights:' .. queue, tenant)
  if queue_weight and weight == '' then
    redis.call('HDEL', KEYS[1] .. 'weights:' .. queue, tenant)
  end
  local old_stride = fairness.stride_for(queue_weight or old_weight or old_general)
  local new_stride
  return scan_members('ZSCAN', KEYS[1] .. 'ready-index:' .. queue, lists, function(list)
    local fair_key = KEYS[1] .. 'fair:' .. queue .. ':' .. list
    local pass = string.sub(list, -1) == '~' and redis.call('ZSCORE', fair_key, tenant)
    if not pass then return end
    has_tasks = true
    new_stride = new_stride or fairness.stride_for(fairness.weights_at(queue, { tenant })[1])
    if is_first_page and new_stride == old_stride or get_queue_settings(queue).unfair then
      return
    end
    local first = redis.call('ZRANGE', fair_key, 0, 0, 'WITHSCORES')[2]
    local rest = is_first_page and (pass - first) * (new_stride / old_stride)
      or math.min(pass - first, new_stride)
    redis.call('ZADD', fair_key, fairness.format_pass(first + rest), tenant)
    fairness.update_index(queue, list)
    spend_work(7.5)
  end)
end

local known = 0
if is_first_page then
  store_weight()
  if old_weight then known = 1 end
end
local stopped
if only_queue == '' then
  stopped = scan_members('SSCAN', KEYS[1] .. 'queues', state, move_passes)
else
  stopped = move_passes(only_queue, state)
  if weight ~= '' then redis.call('SADD', KEYS[1] .. 'queues', only_queue) end
end
if has_tasks or weight ~= '' then redis.call('HSETNX', general_key, tenant, '1') end
return { stopped and cjson.encode(state) or '', known }
