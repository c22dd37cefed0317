--[[
limits/lib/budget: stores what the runs of a task have spent.

HASH budget:<id>, which lives as long as the record, and exists while that has FLAG.HAS_BUDGET:
  paid          when its limits were charged its declared cost, in milliseconds, if that was in an
                earlier run
  reserved      the part of its declared cost that it has not reported yet
  <fence>       what this run has booked against its limits
  cap           of the task's own budget, if it differs from OPTION.BUDGET
  spent         what the task and its descendants have booked against that budget
  <id>|<fence>  the part of one of their runs

Runs report their totals, so a report that is repeated or late books nothing.
]]
--- @include tasks/lib/record
local function budget_field(task, field)
  return tonumber(redis.pcall('HGET', KEYS[1] .. 'budget:' .. task.id, field) or '')
end

-- The caller writes the record.
local function set_budget_field(task, field, number)
  local key = KEYS[1] .. 'budget:' .. task.id
  local ttl_ms = redis.call('PTTL', KEYS[1] .. 't:' .. task.id)
  redis.pcall('HSET', key, field, string.format('%.6f', number))
  if ttl_ms >= 0 then redis.call('PEXPIRE', key, ttl_ms) end
  add_flag(task, FLAG.HAS_BUDGET)
end

-- Stores the total of a run, and returns by how much it has grown.
local function raise_total(task, run, total)
  local before = budget_field(task, run) or 0
  if total > before then set_budget_field(task, run, total) end
  return math.max(0, total - before)
end
