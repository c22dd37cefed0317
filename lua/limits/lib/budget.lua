--[[
limits/lib/budget: stores how much a task's runs have spent.

HASH budget:<id> exists if the task has FLAG.HAS_BUDGET, and expires with the task's record.

  paid          when the declared cost was charged to the task's limits, in milliseconds
  reserved      the part of the declared cost that the task has not yet reported as spent
  <fence>       the total that one run has charged to the task's limits
  cap           the cap of the task's own budget, if it differs from OPTION.BUDGET
  spent         the total that the task and its descendants have charged to that budget
  <id>|<fence>  one run's share of `spent`
  kept_until    until when messages that carry the budget keep the task's record, in milliseconds

Runs report running totals, so a repeated or late report charges nothing.
]]
--- @import add_flag from tasks/lib/record

local function budget_field(task, field)
  return tonumber(redis.pcall('HGET', KEYS[1] .. 'budget:' .. task.id, field) or '')
end

-- Stores a budget field and sets FLAG.HAS_BUDGET. The caller must write the task's record.
local function set_budget_field(task, field, number)
  local key = KEYS[1] .. 'budget:' .. task.id
  local ttl_ms = redis.call('PTTL', KEYS[1] .. 't:' .. task.id)
  redis.pcall('HSET', key, field, string.format('%.6f', number))
  if ttl_ms >= 0 then redis.call('PEXPIRE', key, ttl_ms) end
  add_flag(task, FLAG.HAS_BUDGET)
end

-- Stores a run's total spending, and returns the increase since its last report.
local function raise_total(task, run, total)
  local before = budget_field(task, run) or 0
  if total > before then set_budget_field(task, run, total) end
  return math.max(0, total - before)
end

return {
  budget_field = budget_field,
  set_budget_field = set_budget_field,
  raise_total = raise_total,
}
