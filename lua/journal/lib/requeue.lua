--[[
journal/lib/requeue: prepares an ended task's journal so that the task can run again.
]]
--- @import append_entries from journal/lib/entries
--- @import add_flag, has_flag from tasks/lib/record

-- Appends a "requeue" entry to the task's journal, if it has one. The next run then retries the
-- failures that the handler did not handle, with fresh attempt counts, instead of replaying them.
local function note_requeue(task)
  if has_flag(task, FLAG.HAS_JOURNAL) then
    append_entries(task.id, { '{"kind":"requeue"}\nnull' }, 1)
  end
end

-- Replaces a task's journal with a new one. Its first entry holds a new number (the round), so that
-- the next run's steps, children and messages are not deduplicated against earlier ones. The caller
-- must write the task's record.
local function restart_journal(task)
  redis.call('UNLINK', KEYS[1] .. 'journal:' .. task.id)
  append_entries(task.id, { string.format('{"kind":"round"}\n%d', task.version) }, 1)
  add_flag(task, FLAG.HAS_JOURNAL)
end

return { note_requeue = note_requeue, restart_journal = restart_journal }
