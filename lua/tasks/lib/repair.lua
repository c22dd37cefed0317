--[[
tasks/lib/repair: reports what an audit finds wrong, and repairs it unless the audit only looks.

A script calls begin_audit first, and returns `findings`. Scripts are atomic
and each leaves all keys consistent, so what looks wrong within one script is wrong, whatever goes
on meanwhile.
]]
--- @include lib/event
local repairing = false
local audit_epoch = '0'
local findings = {} -- subject, problem, ...

-- `epoch` is "" for a caller that does not lead. `mode` is "repair" or "look".
local function begin_audit(epoch, mode)
  if epoch ~= '' then audit_epoch = epoch end
  repairing = mode == 'repair'
end

local function zset_has(key, member)
  return redis.call('ZSCORE', KEYS[1] .. key, member)
end

-- Adds a finding, and calls fix() unless the audit only looks. `subject` is an id or a name, and
-- `task` is its record, if it has one. `what` describes the problem, and `remedy` the fix.
local function report_problem(subject, task, what, remedy, fix)
  local words = repairing and what .. ': ' .. remedy or what
  local shown = string.sub(string.gsub(subject, '[%s,+]', '-'), 1, 120)
  findings[#findings + 1] = shown
  findings[#findings + 1] = words
  if not repairing then return end
  fix()
  write_events()
  local about = {
    version = 1,
    fence = audit_epoch,
    queue = task and task.queue or '-',
    name = task and task.name or '-',
  }
  add_event(shown, 'repaired', about, words)
  write_events()
end
