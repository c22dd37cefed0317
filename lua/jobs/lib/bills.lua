--[[
jobs/lib/bills: adds up what runs have spent, for each job and for each hour of a tenant.

A *bill* is named `<job>` or `<tenant>@<hours since 1970>`. Each shard has its own part of it, so
that a run's spending is stored together with its steps.

  HASH bill:<name>           `tenant`, and "<cost> <tokens>" for each *group*, which is the JSON
                             list [agent, task name, model]
  ZSET bills:<kind>          the bills of the kind "jobs" or "tenants", scored by their last change
  HASH bills:<kind>:sizes    the estimated bytes of each bill, and their sum in `#total`.
                             `#deleted_ms` is the last change of the last bill that was trimmed

Like the history, each kind may use max_bytes, and gives way when Redis is short of memory. Invoices
depend on the bills of tenants, so those keep JOBS.TENANT_COST_BYTES_MIN in any case.
]]
--- @import now, now_text from lib/clock
--- @import add_owner_cost from lib/features
--- @import read_history_settings from history/lib/pages
--- @import raise_run_total from limits/lib/run_totals

local function kind_of(name)
  return string.find(name, '@', 1, true) and 'tenants' or 'jobs'
end

local function index_key(kind)
  return KEYS[1] .. 'bills:' .. kind
end

local function sizes_key(kind)
  return index_key(kind) .. ':sizes'
end

local function bytes_of_bills(kind)
  return tonumber(redis.pcall('HGET', sizes_key(kind), '#total')) or 0
end

local function kept_ms(kind, settings)
  return math.max(settings.max_age_ms, kind == 'tenants' and JOBS.TENANT_COST_KEPT_MS or 0)
end

-- Returns the time since which the bills of tenants are complete.
local function complete_since_ms()
  local deleted_ms = tonumber(redis.call('HGET', sizes_key('tenants'), '#deleted_ms')) or 0
  return math.max(deleted_ms, now - kept_ms('tenants', read_history_settings()))
end

local function delete_bill(name)
  local kind = kind_of(name)
  local bytes = tonumber(redis.call('HGET', sizes_key(kind), name))
  local deleted = redis.call('UNLINK', KEYS[1] .. 'bill:' .. name)
  redis.call('ZREM', index_key(kind), name)
  if bytes then
    redis.call('HDEL', sizes_key(kind), name)
    redis.call('HINCRBY', sizes_key(kind), '#total', string.format('%d', -bytes))
  end
  return deleted
end

-- Deletes up to `amount` of the oldest bills of a kind, while they are too old or use more than
-- their share or `available_bytes`. Returns how many it has deleted.
local function trim_bills(kind, settings, available_bytes, amount)
  local shards = tonumber(redis.pcall('HGET', KEYS[1] .. 'meta', 'shards')) or 1
  local max_bytes = math.min(settings.max_bytes / shards, available_bytes)
  if kind == 'tenants' then max_bytes = math.max(max_bytes, JOBS.TENANT_COST_BYTES_MIN) end
  for deleted = 0, amount - 1 do
    local name, changed_ms = unpack(redis.pcall('ZRANGE', index_key(kind), 0, 0, 'WITHSCORES'))
    if not name then return deleted end
    local is_old = tonumber(changed_ms) < now - kept_ms(kind, settings)
    if not is_old and bytes_of_bills(kind) <= max_bytes then return deleted end
    delete_bill(name)
    redis.call('HSET', sizes_key(kind), '#deleted_ms', changed_ms)
  end
  return amount
end

-- Adds an increase to its group, and returns the bytes by which the bill has grown.
local function add_to_group(key, increase)
  local GROUP_BYTES = 40
  local group = increase.group
  local sums = redis.call('HGET', key, group)
  if not sums and redis.call('HLEN', key) > JOBS.COST_GROUPS_MAX then
    group = '["(other)","(other)","(other)"]'
    sums = redis.call('HGET', key, group)
  end
  local cost, tokens = string.match(sums or '0 0', '^(%S+) (%S+)$')
  local new_sums = string.format('%.17g %.17g', cost + increase.cost, tokens + increase.tokens)
  redis.call('HSET', key, group, new_sums)
  return sums and 0 or #group + GROUP_BYTES
end

local function add_to_bill(name, tenant, increases, settings)
  local BILL_BYTES, TRIMMED_MAX = 350, 10
  local kind, key = kind_of(name), KEYS[1] .. 'bill:' .. name
  local bytes = redis.call('HSET', key, 'tenant', tenant) * BILL_BYTES
  for _, increase in ipairs(increases) do
    bytes = bytes + add_to_group(key, increase)
  end
  redis.call('ZADD', index_key(kind), now_text, name)
  if bytes > 0 then
    redis.call('HINCRBY', sizes_key(kind), name, string.format('%d', bytes))
    redis.call('HINCRBY', sizes_key(kind), '#total', string.format('%d', bytes))
    trim_bills(kind, settings, math.huge, TRIMMED_MAX)
  end
  for _, expiring in ipairs({ key, index_key(kind), sizes_key(kind) }) do
    redis.call('PEXPIRE', expiring, string.format('%d', kept_ms(kind, settings)))
  end
end

-- Adds a run's new spending to its bills. `report` is "" or a JSON object with `run`, `job` ("" for
-- none), `tenant` and `totals`. Each total is [group, cost, tokens, confirmed cost, confirmed
-- tokens]; see limits/lib/run_totals. Other fields are for the owners of the task.
local function bill_run(report)
  local HOUR_MS = 3600000
  if report == '' then return end
  -- This must work at maxmemory, so begin with a write that needs no memory.
  redis.call('PERSIST', KEYS[1] .. 'lease')
  report = cjson.decode(report)
  local increases, added = {}, 0
  for _, total in ipairs(report.totals) do
    local group = total[1]
    local cost = raise_run_total(report.run, 'c' .. group, total[2], total[4])
    local tokens = raise_run_total(report.run, 't' .. group, total[3], total[5])
    if cost > 0 or tokens > 0 then
      increases[#increases + 1] = { group = group, cost = cost, tokens = tokens }
    end
    added = added + cost
  end
  if #increases == 0 then return end
  if added > 0 then add_owner_cost(report, added) end
  local settings = read_history_settings()
  if report.job ~= '' then add_to_bill(report.job, report.tenant, increases, settings) end
  local hour = string.format('%d', math.floor(now / HOUR_MS))
  add_to_bill(report.tenant .. '@' .. hour, report.tenant, increases, settings)
end

return {
  bytes_of_bills = bytes_of_bills,
  complete_since_ms = complete_since_ms,
  delete_bill = delete_bill,
  trim_bills = trim_bills,
  bill_run = bill_run,
}
