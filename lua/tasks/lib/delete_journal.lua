--[[
tasks/lib/delete_journal: deletes the journal and the output of a succeeded task, to free memory.

The record and the result stay. The record gets FLAG.JOURNAL_DELETED and FLAG.OUTPUT_DELETED for the
keys that existed, so that a later reader gets an error instead of an empty answer.
]]
--- @import has_open_end_notice, is_django_task from tasks/lib/delete_arguments
--- @import add_flag, format_record, option from tasks/lib/record

local function has_spare_journal(task)
  -- A flow's callback runs again if the flow is retried.
  if task.state ~= STATE.SUCCEEDED or option(task, OPTION.CALLBACK) then return false end
  -- The journal of a rewound task says which of its children still count.
  if redis.pcall('HEXISTS', KEYS[1] .. 'spawned:' .. task.id, 'rewound') == 1 then return false end
  -- The result of a django.tasks task includes the errors of its attempts, which are steps. A task
  -- with on_end hooks is listed again when they have run.
  return not is_django_task(task) and not has_open_end_notice(task)
end

-- Deletes a task's journal and output, and returns the bytes freed. `task` must match the stored
-- record.
local function delete_journal(task)
  local flags = { output = FLAG.OUTPUT_DELETED }
  -- A task that has only written output has a journal without entries, which is not worth deleting.
  local has_entries = redis.pcall('HEXISTS', KEYS[1] .. 'journal:' .. task.id, 'length') == 1
  if has_entries then flags.journal = FLAG.JOURNAL_DELETED end
  local bytes = 0
  for kind, flag in pairs(flags) do
    local key = KEYS[1] .. kind .. ':' .. task.id
    -- A Redis user that may not measure keys deletes a whole page of tasks.
    bytes = bytes + (tonumber(redis.pcall('MEMORY', 'USAGE', key)) or 0)
    if redis.call('UNLINK', key) == 1 then add_flag(task, flag) end
  end
  redis.call('UNLINK', KEYS[1] .. 'output-steps:' .. task.id)
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
  return bytes
end

return { has_spare_journal = has_spare_journal, delete_journal = delete_journal }
