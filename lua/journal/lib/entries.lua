--[[
journal/lib/entries: adds entries to the journal of a task.

HASH journal:<id> lives as long as the task's record, and exists only with FLAG.HAS_JOURNAL:
  <n>         the nth entry, counting from 1, as two lines of JSON; see
              coordq/work/journal/README.md
  length      how many entries there are
  largest     the size of the largest entry in bytes, which journal/read uses to size its pages
  has_steps   1 if any entry is a step; the task's result is then kept longer, and cancelling the
              task replays it
  last_write  the fencing token and serial number of the last write; see journal/lib/writes
  signals     a copy of the checkpoint's `signals` field, since success deletes the checkpoint
For further fields, see tasks/lib/clean_up_run and journal/lib/continue.

Entries are never changed, and scripts do not read them. An entry such as "requeue" tells the
reader which of the earlier ones no longer count.

coordq/work/journal/model.py builds and parses journal entries.
]]
-- Returns the fields {length, largest, last_write} of a task's journal.
local function read_journal_head(id)
  -- Use pcall, so that a corrupt key cannot abort the script halfway. The next run reports it.
  return redis.pcall('HMGET', KEYS[1] .. 'journal:' .. id, 'length', 'largest', 'last_write')
end

-- Appends the entries in `values`, starting at index `first`. The caller must set FLAG.HAS_JOURNAL.
-- A caller that has the result of read_journal_head passes it as `stored`, to save a command.
local function append_entries(id, values, first, stored)
  stored = stored or read_journal_head(id)
  local length = tonumber(stored[1] or '') or 0
  local length_text = stored[1] or '0'
  local was_largest = tonumber(stored[2] or '') or 0
  local largest = was_largest
  local fields = { 'length', '', 'largest', '' }
  local STEP = '{"kind":"step"'
  for at = first, #values do
    local text = values[at]
    length = length + 1
    largest = math.max(largest, #text)
    length_text = string.format('%d', length)
    fields[#fields + 1] = length_text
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
  fields[2] = length_text
  fields[4] = largest == was_largest and stored[2] or string.format('%d', largest)
  redis.pcall('HSET', KEYS[1] .. 'journal:' .. id, unpack(fields))
end

return { read_journal_head = read_journal_head, append_entries = append_entries }
