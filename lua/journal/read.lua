--[[
journal/read: returns a page of a task's journal.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID
ARGV[2]  skip      the number of entries to skip, because earlier calls have returned them

Returns  {more, lines}, {} if there is no such task, or "deleted" if the journal was deleted to free
         memory
         more      1 if another page follows, otherwise 0
         lines     the entries, joined with newlines. A missing entry appears as "?".

A page ends after 1,000 entries, or when it has 256 KiB.
]]
--- @import has_flag, load_record from tasks/lib/record

local ENTRIES_MAX = 1000
if redis.call('EXISTS', KEYS[1] .. 't:' .. ARG.id) == 0 then return {} end
local key = KEYS[1] .. 'journal:' .. ARG.id

local function reply_without_entries()
  local task = load_record(ARG.id)
  return task and has_flag(task, FLAG.JOURNAL_DELETED) and 'deleted' or { 0, '' }
end

local stored = redis.pcall('HMGET', key, 'length', 'largest')
if stored[1] == false then return reply_without_entries() end
local length = tonumber(stored[1])
local largest = tonumber(stored[2] or '0')
if not length or not largest then return { 0, '?' } end

local position = tonumber(ARG.skip)
local last = math.min(length, position + ENTRIES_MAX)
local texts = {}
local bytes_left = LENGTH.PAGE
while position < last and bytes_left > 0 do
  -- Choose how many entries to read next. Their sizes are unknown, so assume that each is as large
  -- as the journal's largest entry.
  local fitting = math.max(1, math.floor(bytes_left / (largest + 1)))
  local fields = {}
  for offset = 1, math.min(fitting, math.ceil(last - position)) do
    fields[offset] = string.format('%d', position + offset)
  end
  for _, text in ipairs(redis.call('HMGET', key, unpack(fields))) do
    texts[#texts + 1] = text or '?'
    bytes_left = bytes_left - #(text or '')
  end
  position = position + #fields
end
return { position < length and 1 or 0, table.concat(texts, '\n') }
