--[[
tasks/lib/repair: reports the problems that an audit finds, and optionally repairs them.

A script calls begin_audit first, passes each problem to report_problem, and returns `findings`.
Every script is atomic and leaves the keys consistent, so an inconsistency seen within one script is
real, and never a race.
]]
--- @import add_event, write_events from lib/event

local repairing = false
local audit_epoch = '0'
local findings = {} -- a flat list of pairs: an ID or name, and a description of its problem

-- Sets up the audit for this call. `epoch` is the leader's epoch, or "" if the caller is not the
-- leader. `mode` is "repair" to fix problems, or "look" to only report them.
local function begin_audit(epoch, mode)
  if epoch ~= '' then audit_epoch = epoch end
  repairing = mode == 'repair'
end

local function zset_has(key, member)
  return redis.call('ZSCORE', KEYS[1] .. key, member)
end

-- Adds a finding, and calls fix() unless the audit is a dry run. `subject` is an id or a name, and
-- `task` is its record, if it has one. `what` describes the problem, and `remedy` the fix.
local function report_problem(subject, task, what, remedy, fix)
  local description = repairing and what .. ': ' .. remedy or what
  local shown = string.sub(string.gsub(subject, '[%s,+]', '-'), 1, 120)
  findings[#findings + 1] = shown
  findings[#findings + 1] = description
  if not repairing then return end
  fix()
  write_events()
  local about = {
    version = 1,
    fence = audit_epoch,
    queue = task and task.queue or '-',
    name = task and task.name or '-',
  }
  add_event(shown, 'repaired', about, description)
  write_events()
end

return {
  findings = findings,
  begin_audit = begin_audit,
  zset_has = zset_has,
  report_problem = report_problem,
}
