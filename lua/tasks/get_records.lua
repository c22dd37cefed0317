--[[
tasks/get_records: returns the records of tasks, as many as its budget of bytes allows.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  large     0: a succeeded task with a record of 16 KiB or more comes without its result
ARGV[2...]         ids, at most 500

Returns  {record, ...}  of the first ids, at least one; nil for a task that is gone, "" for a key of another type
]]
local BYTES_MAX, LARGE = 256 * 1024, 16 * 1024
local reply, bytes = {}, 0
for i = 1, #ARGV - 1 do
  local key = KEYS[1] .. 't:' .. ARGV[i + 1]
  local head = ARGV[1] == '0' and redis.pcall('GETRANGE', key, 0, LARGE - 1)
  local is_large = type(head) == 'string' and #head == LARGE
  local text = is_large and string.match(head, '^(s[^\n]*\n[^\n]*\n[^\n]*)\n') or redis.pcall('GET', key)
  bytes = bytes + (is_large and LARGE or 0)
  reply[i] = type(text) == 'table' and '' or text
  bytes = bytes + #(reply[i] or '')
  if bytes >= BYTES_MAX then break end
end
return reply
