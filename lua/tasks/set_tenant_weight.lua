--[[
tasks/set_tenant_weight: sets or deletes the weight of a tenant, at one queue or all.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  tenant    its name
ARGV[2]  weight    WEIGHT_MIN to WEIGHT_MAX; "" deletes it: then the general weight counts at the queue. Without
                   a queue it deletes the tenant, which starts over with weight 1
ARGV[3]  queue     where it counts, in place of the general weight; "" for the general one
ARGV[4]  cursor    "" to begin, then what the page before returned

Returns  {cursor, known}
         known     1 when the tenant had a weight there, else 0
         cursor    "" after the last page

The time that a tenant has waited counts: the rest of the way to its next turn grows or shrinks with its stride. Later
pages only shorten it to the new stride, which is safe to repeat. A deleted tenant that has ready tasks stays known, with
the weight 1.
]]
--- @include lib/layout
--- @include tasks/lib/ready_lists
--- @include lib/pages
local tenant, weight, where, is_first, fairness =
  ARG.tenant, ARG.weight, ARG.queue, ARG.cursor == '', get_fairness()
local general_key, state, has_tasks = KEYS[1] .. 'tenants', read_cursor(ARG.cursor), false
-- first, as Redis allows it at maxmemory: an operator must be able to act when Redis is full
redis.call('PERSIST', general_key)
local key = where == '' and general_key or KEYS[1] .. 'weights:' .. where
local old_general, old = redis.call('HGET', general_key, tenant), redis.call('HGET', key, tenant)
if is_first and weight ~= '' then redis.call('HSET', key, tenant, weight) end
if is_first and weight == '' then redis.call('HDEL', key, tenant) end
if is_first and weight .. where == '' then
  redis.call('HDEL', KEYS[1] .. 'tenant-starts', tenant)
end

local function move_passes(queue, lists)
  local own = where == '' and redis.call('HGET', KEYS[1] .. 'weights:' .. queue, tenant)
  if own and weight == '' then redis.call('HDEL', KEYS[1] .. 'weights:' .. queue, tenant) end
  local before, after = fairness.stride_for(own or old or old_general), nil
  return scan_members('ZSCAN', KEYS[1] .. 'ready-index:' .. queue, lists, function(list)
    local fair_key = KEYS[1] .. 'fair:' .. queue .. ':' .. list
    local pass = string.sub(list, -1) == '~' and redis.call('ZSCORE', fair_key, tenant)
    if not pass then return end
    has_tasks, after = true, after or fairness.stride_for(fairness.weights_at(queue, { tenant })[1])
    if is_first and after == before or get_queue_settings(queue).unfair then return end
    local first = redis.call('ZRANGE', fair_key, 0, 0, 'WITHSCORES')[2]
    local rest = is_first and (pass - first) * (after / before) or math.min(pass - first, after)
    redis.call('ZADD', fair_key, fairness.format_pass(first + rest), tenant)
    fairness.update_index(queue, list)
    spend_work(7.5)
  end)
end

local stopped = where ~= '' and move_passes(where, state)
  or where == '' and scan_members('SSCAN', KEYS[1] .. 'queues', state, move_passes)
if has_tasks or weight ~= '' then redis.call('HSETNX', general_key, tenant, '1') end
if where ~= '' and weight ~= '' then redis.call('SADD', KEYS[1] .. 'queues', where) end
return { stopped and cjson.encode(state) or '', is_first and old and 1 or 0 }
