--[[
tasks/list_tenants: returns tenants with their weights, started tasks and backlogs.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  cursor    "0", then what the page before returned
ARGV[2]  tenant    only this one; "" for all, a page a call

Returns  {cursor, tenant, weight, started, backlog, weights, ...}
         cursor   of the next page, "0" after the last; a tenant may be on two pages
         started  tasks started since it was first seen
         backlog  entries in its ready lists, including outdated ones
         weights  {queue, weight, ...} where another weight counts
]]
--- @include lib/clock
--- @include lib/queue
--- @include lib/ready_lists
local PAGE = 200

local function fair_list_keys()
  local keys = {}
  for _, queue in ipairs(redis.call('SMEMBERS', KEYS[1] .. 'queues')) do
    for _, key in ipairs(redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. queue, 0, -1)) do
      if string.sub(key, -1) == '~' then keys[#keys + 1] = KEYS[1] .. 'ready:' .. queue .. ':' .. key end
    end
  end
  return keys
end

-- Returns the queues where some tenant has a weight of its own.
local function find_queues_with_weights()
  local found = {}
  for _, queue in ipairs(redis.call('SMEMBERS', KEYS[1] .. 'queues')) do
    if redis.call('EXISTS', KEYS[1] .. 'weights:' .. queue) == 1 then found[#found + 1] = queue end
  end
  return found
end

local queues_with_weights, fairness = find_queues_with_weights(), get_fairness()

local function queue_weights_of(tenant)
  local own = {}
  for _, queue in ipairs(queues_with_weights) do
    local weight = redis.call('HGET', KEYS[1] .. 'weights:' .. queue, tenant)
    if weight then own[#own + 1], own[#own + 2] = queue, fairness.format_pass(1 / fairness.stride_for(weight)) end
  end
  return own
end

local cursor, flat = '0', { ARGV[2], redis.call('HGET', KEYS[1] .. 'tenants', ARGV[2]) }
if ARGV[2] == '' then
  local page = redis.call('HSCAN', KEYS[1] .. 'tenants', ARGV[1], 'COUNT', PAGE)
  cursor, flat = page[1], page[2]
end
local reply, fair_keys = { cursor }, fair_list_keys()
for i = 1, #flat, 2 do
  if flat[i + 1] then
    local backlog = 0
    for _, key in ipairs(fair_keys) do backlog = backlog + redis.call('LLEN', key .. flat[i]) end
    local at = #reply
    reply[at + 1], reply[at + 2] = flat[i], fairness.format_pass(1 / fairness.stride_for(flat[i + 1]))
    reply[at + 3] = redis.call('HGET', KEYS[1] .. 'tenant-starts', flat[i]) or '0'
    reply[at + 4] = backlog
    reply[at + 5] = queue_weights_of(flat[i])
  end
end
return reply
