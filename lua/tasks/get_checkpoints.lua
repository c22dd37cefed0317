--[[
tasks/get_checkpoints: returns the checkpoint data that tasks have stored in earlier runs.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  cursor    the HSCAN cursor at which to continue reading the first task, or 0 to start
ARGV[2...] ids     up to 500 task IDs

Returns  one list per task, with the fields and values of its checkpoint hash (see
         tasks/lib/checkpoints). The list is empty if the task has no checkpoint data.

Reading stops when the reply reaches 256 KiB. Each task that was not read completely gets an extra
field `cursor`, but always includes its fields `wait` and `until`. Call again with those tasks,
passing the first task's cursor.
]]
local FIELD_BYTES = 256
local bytes_left = LENGTH.PAGE
local all = {}
for i = ARG_INDEX.ids, #ARGV do
  local key = KEYS[1] .. 'checkpoint:' .. ARGV[i]
  local cursor = i == ARG_INDEX.ids and ARG.cursor or '0'
  local flat = {}
  local is_complete = false
  local function add(field, text)
    flat[#flat + 1] = field
    flat[#flat + 1] = text
  end
  while bytes_left > 0 and not is_complete do
    local page = redis.call('HSCAN', key, cursor, 'COUNT', '4')
    cursor = page[1]
    is_complete = page[1] == '0'
    for at = 1, #page[2], 2 do
      add(page[2][at], page[2][at + 1])
      bytes_left = bytes_left - #page[2][at + 1] - FIELD_BYTES
    end
  end
  if not is_complete then
    local wait = redis.call('HMGET', key, 'wait', 'until')
    if wait[1] then add('wait', wait[1]) end
    if wait[2] then add('until', wait[2]) end
    add('cursor', cursor)
  end
  all[#all + 1] = flat
end
return all
