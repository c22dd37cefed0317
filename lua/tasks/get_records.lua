--[[
tasks/get_records: returns the records of tasks, up to about 256 KiB.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  large     1 to return all results, 0 to omit results of 16 KiB or more, "spec" to omit
                   all arguments, results and errors, or "args" to do the same as 0 and also fetch
                   arguments that are stored in a separate key
ARGV[2...] ids     up to 500 task IDs

Returns  a list of records in the order of `ids`. It ends early at the size limit, but always has at
         least one item. The item is nil for a missing task, and "" if the task's key has the wrong
         Redis type.
]]
--- @import with_outcome from tasks/lib/outcome
--- @import args_end, parse_record from tasks/lib/record

local LARGE = 16 * 1024
local result_bytes_max = ARG.large == '1' and math.huge or LARGE

-- Returns the size of a task's result in bytes. The last line of the record `text` is either the
-- result itself, or "@<bytes>" if the result is stored in a separate key.
local function result_size(text, newline_at)
  local stored_apart = string.match(text, '^\n@(%d+)', newline_at)
  return stored_apart and tonumber(stored_apart) or #text - newline_at
end

-- Returns a task's item for the reply, and the number of bytes read.
local function read_record(id)
  local text = redis.pcall('GET', KEYS[1] .. 't:' .. id)
  if not text then return false, 0 end
  if type(text) == 'table' then return '', 0 end -- GET failed, because the key is not a string.

  if ARG.large == 'spec' then
    local parsed = parse_record(text)
    return parsed and string.sub(text, 1, parsed.args_start - 1) .. '@' or '', #text
  end

  -- Parse the record only if a large result may have to be left out, or a value has to be fetched
  -- from its own key.
  local may_change = #text > LARGE or string.find(text, '\n@', 1, true)
  local task = may_change and parse_record(text)
  if not task then return text, #text end

  task.id = id
  if ARG.large == 'args' and string.sub(text, task.args_start, task.args_start) == '@' then
    local args = redis.call('MGET', KEYS[1] .. 'p:' .. id)[1] or '@'
    local before_args = string.sub(text, 1, task.args_start - 1)
    task.text = before_args .. args .. string.sub(text, task.args_start + 1)
  end
  text = with_outcome(task, result_bytes_max)
  local end_of_args = args_end(task)
  if task.state == STATE.SUCCEEDED and result_size(text, end_of_args + 1) >= result_bytes_max then
    return string.sub(text, 1, end_of_args), #text
  end
  return text, #text
end

local records = {}
local bytes = 0
for at = ARG_INDEX.ids, #ARGV do
  local record, bytes_read = read_record(ARGV[at])
  records[#records + 1] = record
  bytes = bytes + bytes_read
  if bytes >= LENGTH.PAGE then break end
end
return records
