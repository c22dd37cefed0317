--[[
journal/lib/entries: adds entries to the journal of a task.

HASH journal:<id> lives as long as the task's record, and exists only with FLAG.HAS_JOURNAL:
  <n>         the nth entry, counting from 1, as two lines of JSON; see
              coordq/work/tasks/journal/README.md
  length      how many entries there are
  largest     the size of the largest entry in bytes, which journal/read uses to size its pages
  has_steps   1 if any entry is a step; the task's result is then kept longer, and cancelling the
              task replays it
  last_write  the fencing token and serial number of the last write; see journal/lib/writes
  signals     a copy of the checkpoint's `signals` field, since success deletes the checkpoint
For further fields, see tasks/lib/clean_up_run and journal/lib/continue.

Entries are never changed, and scripts do not read them. An entry such as "requeue" tells the
reader which of the earlier ones no longer count.

coordq/work/tasks/journal/model.py builds and parses journal entries.
]]
-- Appends the entries in `values`, starting at index `first`. The caller must set FLAG.HAS_JOURNAL.
local function append_entries(id, values, first)
  local key = KEYS[1] .. 'journal:' .. id
  -- Use pcall, so that a corrupt key cannot abort the script halfway. The next run reports it.
  local stored = redis.pcall('HMGET', key, 'length', 'largest')
  local length = tonumber(stored[1] or '') or 0
  local largest = tonumber(stored[2] or '') or 0
  local fields = {}
  local STEP = '{"kind":"step"'
  for at = first, #values do
    local text = values[at]
    length = length + 1
    largest = math.max(largest, #text)
    fields[#fields + 1] = string.format('%d', length)
    fields[#fields + 1] = text
    if string.sub(text, 1, #STEP) == STEP then
      fields[#fields + 1] = 'has_steps'
      fields[#fields + 1] = '1'
    elseif text == '{"kind":"stopped"}\nnull' then
      -- The task has begun its clean-up steps. Record that, so that they are resumed if the worker
      -- dies.
      fields[#fields + 1] = 'has_clean_up'
      fields[#fields + 1] = '1'
    end
  end
  local length_text = string.format('%d', length)
  local largest_text = string.format('%d', largest)
  redis.pcall('HSET', key, 'length', length_text, 'largest', largest_text, unpack(fields))
end
