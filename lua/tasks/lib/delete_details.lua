--[[
tasks/lib/delete_details: deletes the traceback, the log and the streamed output of a dead letter.

Everything that a retry needs stays: the arguments, the checkpoint and the journal, which also holds
the workspace. So do the type, message and reason of the error.
]]
--- @import format_record, has_flag, outcome_of from tasks/lib/record
--- @import without_traceback from tasks/lib/without_traceback

local function delete_traceback(task)
  local outcome = outcome_of(task) or ''
  -- The record of a large error already has a copy without the traceback; see tasks/lib/outcome.
  local short = string.match(outcome, '^@%d+({.*)') or without_traceback(outcome)
  if not short then return end
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task, short))
  redis.call('UNLINK', KEYS[1] .. 'o:' .. task.id)
end

local function delete_details(task)
  -- The end of the output stays, so that a retry continues its numbering, and readers notice the
  -- gap. One more entry may be a marker; see tasks/lib/output_readers.
  local OUTPUT_ENTRIES_KEPT = 2
  redis.pcall('XTRIM', KEYS[1] .. 'output:' .. task.id, 'MAXLEN', OUTPUT_ENTRIES_KEPT)
  redis.call('UNLINK', KEYS[1] .. 'log:' .. task.id)
  -- A handler that has waited for the task must get the same error in each replay.
  if not has_flag(task, FLAG.NEEDED_BY_OTHERS) then delete_traceback(task) end
end

return { delete_details = delete_details }
