--[[
tasks/get_records: returns the records of tasks, as many as its budget of bytes allows.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  large     0: a task comes without a result of 16 KiB or more
ARGV[2...]         ids, at most 500

Returns  {record, ...}  of the first ids, at least one; nil for a task that is gone, "" for a key of another type
]]
--- @include tasks/lib/record
--- @include tasks/lib/outcome
--- @include lib/sizes
local LARGE = 16 * 1024
local result_max, reply, bytes = ARG.large == '0' and LARGE or math.huge, {}, 0
for i = 1, #ARGV - 1 do
  local text = redis.pcall('GET', KEYS[1] .. 't:' .. ARGV[i + 1])
  if type(text) == 'table' then text = '' end
  local task = text and (#text > LARGE or string.find(text, '\n@', 1, true)) and parse_record(text)
  if task then
    task.id = ARGV[i + 1]
    text = with_outcome(task, result_max)
  end
  bytes = bytes + #(text or '')
  if task and task.state == STATE.SUCCEEDED then
    local stop = args_end(task)
    if
      (tonumber(string.match(text, '^\n@(%d+)', stop + 1) or '') or #text - stop - 1) >= result_max
    then
      text = string.sub(text, 1, stop)
    end
  end
  reply[i] = text
  if bytes >= PAGE_BYTES then break end
end
return reply
