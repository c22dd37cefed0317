--[[
journal/lib/writes: rejects a run's write if Redis has lost one of the run's earlier writes.

A failover can lose the last writes of a run while its lease survives. Without this check, the run
would continue and leave a hole in its journal or its output.

A run sends one write at a time, with a label that has these fields, separated by spaces:
  serial    the write's number within the run, starting at 1, or 0 for an unnumbered write
  previous  the serial of the last write that Redis has confirmed to the run, or 0
  total     what the run has spent so far, or "-" if the last write had the same totals
  tokens    the total that the task's limits are charged, unless `total` is "-"
  owners    the comma-separated IDs of the tasks on this shard whose budgets are charged
  report    optional: the totals for the run's bills; see bill_run in jobs/lib/bills

The field last_write of journal:<id> is "<fence> <serial>" of the last write that was stored.

coordq/work/journal/model.py builds the fields of a write by position.
]]
--- @import count_change from lib/count_change
--- @import bill_run from jobs/lib/bills
--- @import charge_spending from limits/lib/charge_spending
--- @import update_budget from limits/lib/update_budget
--- @import add_flag, format_record, load_record from tasks/lib/record

-- Returns the serial number of the last journal write that a claim ("id|fence") has stored, or 0.
-- Also returns whether any claim of the same task has stored a write. `stored` is the field
-- last_write, if the caller has already read it.
local function last_write_of(member, stored)
  if stored == nil then
    stored =
      redis.pcall('HGET', KEYS[1] .. 'journal:' .. string.sub(member, 1, LENGTH.ID), 'last_write')
  end
  if type(stored) ~= 'string' then return 0, false end
  local fence, serial = string.match(stored, '^(%d+) (%d+)$')
  if fence ~= string.sub(member, LENGTH.ID + 2) then return 0, true end
  return tonumber(serial), true
end

-- Parses the label that a run sends with each write, and compares it with the last stored write. In
-- the result, `follows_hole` means that an earlier write was lost, so this write must be rejected.
-- `is_repeat` means that this write or a later one is already stored. `last_write` is optional; see
-- last_write_of.
local function read_write(member, label, last_write)
  local serial, previous, total, tokens, owners, report =
    string.match(label, '^(%d+) (%d+) (%S+) (%S+) (%S*) ?(.*)$')
  local last, has_written = last_write_of(member, last_write)
  return {
    member = member,
    serial = serial,
    total = tonumber(total),
    tokens = tonumber(tokens),
    owners = owners,
    report = report,
    is_first_of_task = not has_written,
    follows_hole = last < tonumber(previous),
    is_repeat = serial ~= '0' and last >= tonumber(serial),
  }
end

-- Stores the serial number of a run's write, so that lost and repeated writes can be detected. This
-- may also add a flag to the task's stored record, so call it after saving any other changes to the
-- record. Pass `has_written` if the script has already made a write.
local function count_write(write, has_written)
  if write.serial == '0' then return end
  -- Start with a write that needs no memory, so that this works even at maxmemory. Once a script
  -- has made one write, Redis allows all its later writes.
  if not has_written then count_change() end
  local task_id = string.sub(write.member, 1, LENGTH.ID)
  local last_write = string.sub(write.member, LENGTH.ID + 2) .. ' ' .. write.serial
  redis.call('HSET', KEYS[1] .. 'journal:' .. task_id, 'last_write', last_write)
  if write.is_first_of_task then
    local task = load_record(task_id)
    if not task then return end
    add_flag(task, FLAG.HAS_JOURNAL)
    redis.call('SET', KEYS[1] .. 't:' .. task_id, format_record(task))
  end
end

-- Records the spending total that a run sent along with a write, even if the run has lost its
-- lease. Returns {cap, spent} for each budget in `write.owners`.
local function record_write_spending(write)
  local budgets = {}
  if write.total then
    charge_spending(write.member, write.tokens)
    bill_run(write.report)
  end
  if write.owners ~= '' then
    for owner in string.gmatch(write.owners, '[^,]+') do
      budgets[#budgets + 1] = update_budget(owner, write.total and write.member or '', write.total)
    end
  end
  return budgets
end

return {
  last_write_of = last_write_of,
  read_write = read_write,
  count_write = count_write,
  record_write_spending = record_write_spending,
}
