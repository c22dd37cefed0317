--[[
journal/lib/entries: adds entries to the journal of a task.

HASH journal:<id> lives as long as the record, and exists only if that has FLAG.HAS_JOURNAL:
  <n>         entry n, from 1: two lines of JSON, see coordq/work/tasks/journal/README.md
  length      how many entries there are
  largest     the bytes of the largest entry, by which journal/read sizes its pages
  has_steps   1 if a step is among them; the result is then kept longer, and a cancel replays it
  last_write  see journal/lib/writes
  signals     that field of the checkpoint, which is deleted when the task succeeds
For further fields, see tasks/lib/clean_up_run and journal/lib/continue.

Entries are never changed, and scripts do not read them. An entry such as "requeue" tells the
reader which of the earlier ones no longer count.
]]
-- Appends the texts that the list `values` has from the index `first` on. The caller sets the flag.
local function append_entries(id, values, first)
  local key = KEYS[1] .. 'journal:' .. id
  -- pcall, because a damaged key must not stop a script half-way; the next run reports it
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
      fields[#fields + 1] = 'has_clean_up' -- in case its worker dies during the clean-up
      fields[#fields + 1] = '1'
    end
  end
  local length_text = string.format('%d', length)
  local largest_text = string.format('%d', largest)
  redis.pcall('HSET', key, 'length', length_text, 'largest', largest_text, unpack(fields))
end
