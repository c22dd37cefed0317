--[[
tasks/list_tenants: returns the weights, started tasks and backlogs of tenants, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  tenant    only this one; "" for all
ARGV[2]  cursor    "" to begin, then what the page before returned

Returns  {cursor, {tenant, weight, started, backlog, weights, ...}}
         started   tasks started since it was first seen
         backlog   entries in its ready lists, including outdated ones
         weights   {queue, weight, ...} where another weight counts
         cursor    "" after the last page. It walks the tenants and then the queues: add up the rows of a tenant
]]
--- @include tasks/lib/ready_lists
--- @include lib/pages
local only, state, fairness, rows = ARG.tenant, read_cursor(ARG.cursor), get_fairness(), {}
state.tenants, state.queues = state.tenants or {}, state.queues or {}

local function format_weight(text)
  return fairness.format_pass(1 / fairness.stride_for(text))
end

local function row_of(tenant)
  rows[tenant] = rows[tenant] or { started = '0', backlog = 0, weights = {} }
  return rows[tenant]
end

local function scan_tenants(command, key, inner, each)
  if only == '' then return scan_members(command, key, inner, each) end
  if not inner.cursor then each(only) end
  inner.cursor = '0'
end

local function add_queue(queue, inner)
  local key = KEYS[1] .. 'weights:' .. queue
  inner.weights, inner.lists = inner.weights or {}, inner.lists or {}
  return scan_tenants('HSCAN', key, inner.weights, function(tenant)
    local weight = redis.call('HGET', key, tenant)
    local weights = weight and row_of(tenant).weights
    if weight then
      weights[#weights + 1], weights[#weights + 2] = queue, format_weight(weight)
    end
  end) or scan_members(
    'ZSCAN',
    KEYS[1] .. 'ready-index:' .. queue,
    inner.lists,
    function(list, tenants)
      return string.sub(list, -1) == '~'
        and scan_tenants(
          'ZSCAN',
          KEYS[1] .. 'fair:' .. queue .. ':' .. list,
          tenants,
          function(tenant)
            local row = row_of(tenant)
            row.backlog = row.backlog
              + redis.call('LLEN', KEYS[1] .. 'ready:' .. queue .. ':' .. list .. tenant)
          end
        )
    end
  )
end

if redis.call('EXISTS', KEYS[1] .. 'tenants') == 0 then return { '', {} } end
local stopped = scan_tenants('HSCAN', KEYS[1] .. 'tenants', state.tenants, function(tenant)
  row_of(tenant).started = redis.call('HGET', KEYS[1] .. 'tenant-starts', tenant) or '0'
end) or scan_members('SSCAN', KEYS[1] .. 'queues', state.queues, add_queue)
local reply = {}
for tenant, row in pairs(rows) do
  local weight, at = redis.call('HGET', KEYS[1] .. 'tenants', tenant), #reply
  if weight then
    reply[at + 1], reply[at + 2], reply[at + 3] = tenant, format_weight(weight), row.started
    reply[at + 4], reply[at + 5] = row.backlog, row.weights
  end
end
return { stopped and cjson.encode(state) or '', reply }
