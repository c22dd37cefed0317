--[[
tasks/list_tenants: returns the weights, started tasks and backlogs of tenants, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  tenant    only this one; "" for all
ARGV[2]  cursor    "" to begin, then what the page before returned

Returns  {cursor, {tenant, weight, started, backlog, weights, ...}}
         started   tasks started since it was first seen
         backlog   entries in its ready lists, including outdated ones
         weights   {queue, weight, ...} where another weight counts
         cursor    "" after the last page. It walks the tenants and then the queues: add up the rows
                   of a tenant
]]
--- @include tasks/lib/ready_lists
--- @include lib/pages
local only = ARG.tenant
local state = read_cursor(ARG.cursor)
local fairness = get_fairness()
local rows = {}
state.tenants = state.tenants or {}
state.queues = state.queues or {}

local function format_weight(text)
  return fairness.format_pass(1 / fairness.stride_for(text))
end

local function row_of(tenant)
  rows[tenant] = rows[tenant] or { started = '0', backlog = 0, weights = {} }
  return rows[tenant]
end

-- Like scan_members of lib/pages, but visits only the tenant that was asked for, if there is one.
local function scan_tenants(command, key, inner, each)
  if only == '' then return scan_members(command, key, inner, each) end
  if not inner.cursor then each(only) end
  inner.cursor = '0'
end

-- Adds the weights and backlogs of one queue to the rows. Returns true if the call has to stop.
local function add_queue(queue, inner)
  local weights_key = KEYS[1] .. 'weights:' .. queue
  inner.weights = inner.weights or {}
  inner.lists = inner.lists or {}

  local function add_weight(tenant)
    local weight = redis.call('HGET', weights_key, tenant)
    if not weight then return end
    table.insert(row_of(tenant).weights, queue)
    table.insert(row_of(tenant).weights, format_weight(weight))
  end

  local function add_backlogs(list, tenants)
    if string.sub(list, -1) ~= '~' then return false end
    local fair_key = KEYS[1] .. 'fair:' .. queue .. ':' .. list
    return scan_tenants('ZSCAN', fair_key, tenants, function(tenant)
      local length = redis.call('LLEN', KEYS[1] .. 'ready:' .. queue .. ':' .. list .. tenant)
      local row = row_of(tenant)
      row.backlog = row.backlog + length
    end)
  end

  if scan_tenants('HSCAN', weights_key, inner.weights, add_weight) then return true end
  return scan_members('ZSCAN', KEYS[1] .. 'ready-index:' .. queue, inner.lists, add_backlogs)
end

if redis.call('EXISTS', KEYS[1] .. 'tenants') == 0 then return { '', {} } end
local stopped = scan_tenants('HSCAN', KEYS[1] .. 'tenants', state.tenants, function(tenant)
  row_of(tenant).started = redis.call('HGET', KEYS[1] .. 'tenant-starts', tenant) or '0'
end) or scan_members('SSCAN', KEYS[1] .. 'queues', state.queues, add_queue)
local reply = {}
for tenant, row in pairs(rows) do
  local weight = redis.call('HGET', KEYS[1] .. 'tenants', tenant)
  local at = #reply
  if weight then
    reply[at + 1], reply[at + 2], reply[at + 3] = tenant, format_weight(weight), row.started
    reply[at + 4], reply[at + 5] = row.backlog, row.weights
  end
end
return { stopped and cjson.encode(state) or '', reply }
