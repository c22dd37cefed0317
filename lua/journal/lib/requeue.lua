--[[
journal/lib/requeue: prepares the journal of a task that has ended for another run.
]]
--- @include journal/lib/entries
--- @include tasks/lib/record
-- Makes the next run repeat the failures that the handler has not acted on, with new attempts.
local function note_requeue(task)
  if has_flag(task, FLAG.HAS_JOURNAL) then
    append_entries(task.id, { '{"kind":"requeue"}\nnull' }, 1)
  end
end

-- Begins an empty journal. Its round gives the steps, children and messages of the next run other
-- identities than those of earlier runs. The caller writes the record.
local function restart_journal(task)
  redis.call('UNLINK', KEYS[1] .. 'journal:' .. task.id)
  append_entries(task.id, { string.format('{"kind":"round"}\n%d', task.version) }, 1)
  add_flag(task, FLAG.HAS_JOURNAL)
end
