--[[
tasks/get_records: returns the records of tasks, as many as its budget of bytes allows.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...]         ids, at most 500

Returns  {record, ...}  of the first ids, at least one; nil for a task that is gone, "" for a key of another type
]]
local BYTES_MAX = 256 * 1024
local reply, bytes = {}, 0
for i, id in ipairs(ARGV) do
  local text = redis.pcall('GET', KEYS[1] .. 't:' .. id)
  reply[i] = type(text) == 'table' and '' or text
  bytes = bytes + #(reply[i] or '')
  if bytes >= BYTES_MAX then break end
end
return reply
