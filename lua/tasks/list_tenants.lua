--[[
tasks/list_tenants: returns the weights, started tasks and backlogs of tenants, in pages.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  tenants   the tenants to read, separated by spaces, or "" for all
ARGV[2]  due_max   how many timers (members of ZSET due) to examine when counting scheduled tasks
ARGV[3]  cursor    "" to begin, then the cursor from the previous reply

Returns  {cursor, rows}. `cursor` is "" after the last page. `rows` is a flat list with six values
         for each tenant. A tenant may appear on several pages, so add up its counts.
         tenant     the tenant's name
         weight     its weight, which decides its share of the turns in a queue
         started    how many of its tasks have started since the tenant was first seen
         backlog    the number of entries in its ready lists, including stale entries
         weights    {queue, weight, ...} for the queues that override its weight
         scheduled  the number of its scheduled tasks
]]
--- @import read_cursor, scan_members from lib/pages
--- @import spend_work, work_left from lib/work
--- @import load_record, option from tasks/lib/record
--- @import tasks/lib/tenant_fairness as fairness

local only = ARG.tenants ~= '' and {}
for tenant in string.gmatch(ARG.tenants, '%S+') do
  only[tenant] = true
end
local state = read_cursor(ARG.cursor)
local rows = {}
state.tenants = state.tenants or {}
state.queues = state.queues or {}

local function format_weight(text)
  return fairness.format_pass(1 / fairness.stride_for(text))
end

local function row_of(tenant)
  rows[tenant] = rows[tenant] or { started = '0', backlog = 0, scheduled = 0, weights = {} }
  return rows[tenant]
end

-- Calls `each` for the tenants in `key`, like scan_members in lib/pages. If the script was asked
-- about certain tenants, skips the scan and calls `each` for those.
local function scan_tenants(command, key, inner, each)
  if not only then return scan_members(command, key, inner, each) end
  if inner.cursor or redis.call('EXISTS', key) == 0 then return end
  inner.cursor = '0'
  for tenant in pairs(only) do
    each(tenant)
    spend_work(1)
  end
end

-- Adds the weights and backlogs of one queue to the rows. Returns true if the work budget has run
-- out.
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

-- Counts scheduled tasks per tenant. Returns true if the work budget (lib/work) has run out.
--
-- ZSET due is read backwards. Timers are removed from its front as they fire, so offsets counted
-- from the front would shift between calls.
local function add_scheduled()
  local PAGE = 25
  state.rank = state.rank or 0
  while state.rank < tonumber(ARG.due_max) do
    if work_left() <= 0 then return true end
    local members = redis.call('ZREVRANGE', KEYS[1] .. 'due', state.rank, state.rank + PAGE - 1)
    for _, id in ipairs(members) do
      local task = #id == LENGTH.ID and load_record(id)
      local tenant = task and task.state == STATE.SCHEDULED and option(task, OPTION.TENANT)
      if tenant and (not only or only[tenant]) then
        row_of(tenant).scheduled = row_of(tenant).scheduled + 1
      end
    end
    if #members < PAGE then break end
    state.rank = state.rank + PAGE
    spend_work(3 * PAGE)
  end
  return false
end

local function add_started(tenant)
  row_of(tenant).started = redis.call('HGET', KEYS[1] .. 'tenant-starts', tenant) or '0'
end

local stopped = false
if redis.call('EXISTS', KEYS[1] .. 'tenants') == 1 then
  stopped = scan_tenants('HSCAN', KEYS[1] .. 'tenants', state.tenants, add_started)
    or scan_members('SSCAN', KEYS[1] .. 'queues', state.queues, add_queue)
end
stopped = stopped or add_scheduled()
local reply = {}
for tenant, row in pairs(rows) do
  local weight = redis.call('HGET', KEYS[1] .. 'tenants', tenant)
  local at = #reply
  if weight or row.scheduled > 0 then
    reply[at + 1], reply[at + 2], reply[at + 3] = tenant, format_weight(weight), row.started
    reply[at + 4], reply[at + 5], reply[at + 6] = row.backlog, row.weights, row.scheduled
  end
end
return { stopped and cjson.encode(state) or '', reply }
