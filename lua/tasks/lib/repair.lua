--[[
tasks/lib/repair: reports what an audit finds wrong, and repairs it unless the audit only looks.

A script that includes this has the caller's epoch in ARGV[1] and "repair" or "look" in ARGV[2]. Scripts are atomic
and each leaves all keys consistent, so what looks wrong within one script is wrong, whatever goes on meanwhile.
]]
--- @include lib/event
local repairing = ARGV[2] == 'repair'
local findings = {}

local function zset_has(key, member)
  return redis.call('ZSCORE', KEYS[1] .. key, member)
end

-- subject: an id or a name. task: its record, if it has one. remedy: what `fix` does, in words.
local function report_problem(subject, task, what, remedy, fix)
  local words = repairing and what .. ': ' .. remedy or what
  local shown = string.sub(string.gsub(subject, '[%s,+]', '-'), 1, 120)
  findings[#findings + 1] = shown
  findings[#findings + 1] = words
  if not repairing then return end
  fix()
  write_events()
  local fence = ARGV[1] ~= '' and ARGV[1] or '0'
  local about = {
    version = 1,
    fence = fence,
    queue = task and task.queue or '-',
    name = task and task.name or '-',
  }
  add_event(shown, 'repaired', about, words)
  write_events()
end
