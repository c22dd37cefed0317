--[[
tasks/list_tenants: returns some tenants with their weights and started tasks, and their backlogs in some queues.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  cursor    "0", then what the page before returned
ARGV[2]  tenant    only this one; "" for all

Returns  {cursor, tenant, weight, started, backlog, weights, ...}
         cursor   of the next page, "0" after the last. If it has a space, that page has the same tenants with further
                  queues: add it to this one. Otherwise a tenant that is on a second page is counted anew there
         started  tasks started since it was first seen; 0 on the pages that are added
         backlog  entries in its ready lists, including outdated ones
         weights  {queue, weight, ...} where another weight counts

The budget of commands is checked after each page of SSCAN, so it can be exceeded by the ready lists of those queues.
]]
--- @include lib/clock
--- @include lib/queue
--- @include lib/ready_lists
local TENANTS, QUEUES, budget, fairness = 200, 10, 300, get_fairness()
local tenant_cursor, queue_cursor = string.match(ARGV[1], '^(%d+) ?(%d*)$')

local function call(...)
  budget = budget - 1
  return redis.call(...)
end

local page = ARGV[2] == '' and call('HSCAN', KEYS[1] .. 'tenants', tenant_cursor, 'COUNT', TENANTS)
  or { '0', { ARGV[2], call('HGET', KEYS[1] .. 'tenants', ARGV[2]) } }
local names, backlogs, weights = {}, {}, {}
for i = 1, #page[2], 2 do
  if page[2][i + 1] then names[#names + 1], backlogs[#names + 1], weights[#names + 1] = page[2][i], 0, {} end
end
if #names == 0 then return { page[1] } end

local function format_weight(text) return fairness.format_pass(1 / fairness.stride_for(text)) end

local function add_queue(queue)
  for i, weight in ipairs(call('HMGET', KEYS[1] .. 'weights:' .. queue, unpack(names))) do
    local own = weights[i]
    if weight then own[#own + 1], own[#own + 2] = queue, format_weight(weight) end
  end
  for _, list in ipairs(call('ZRANGE', KEYS[1] .. 'ready-index:' .. queue, 0, -1)) do
    if string.sub(list, -1) == '~' then
      local suffix = queue .. ':' .. list
      budget = budget - #names / 20 -- a command with many names costs as much as several
      for i, has_tasks in ipairs(call('ZMSCORE', KEYS[1] .. 'fair:' .. suffix, unpack(names))) do
        if has_tasks then backlogs[i] = backlogs[i] + call('LLEN', KEYS[1] .. 'ready:' .. suffix .. names[i]) end
      end
    end
  end
  budget = budget - #names / 20
end

local started = queue_cursor == '' and call('HMGET', KEYS[1] .. 'tenant-starts', unpack(names)) or {}
repeat
  local queues = call('SSCAN', KEYS[1] .. 'queues', queue_cursor == '' and '0' or queue_cursor, 'COUNT', QUEUES)
  for _, queue in ipairs(queues[2]) do add_queue(queue) end
  queue_cursor = queues[1]
until queue_cursor == '0' or budget <= 0

local reply = { queue_cursor == '0' and page[1] or tenant_cursor .. ' ' .. queue_cursor }
for i, name in ipairs(names) do
  if started[i] ~= nil or backlogs[i] > 0 or #weights[i] > 0 then
    local at = #reply
    reply[at + 1], reply[at + 2], reply[at + 3] = name, format_weight(page[2][2 * i]), started[i] or '0'
    reply[at + 4], reply[at + 5] = backlogs[i], weights[i]
  end
end
return reply
