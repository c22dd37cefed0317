--[[
tasks/lib/outcome: reads an outcome that is stored outside its record.

A task's *outcome* is its result or error, and normally is the last line of its record. An outcome
of more than 2,048 bytes is stored in STRING o:<id> instead, so that scripts that read many records
do not copy it. That key lives as long as the record.

The record's last line is then "@<bytes>". For an error, a copy without the traceback follows, which
is enough for listings and filters. An error that has no traceback always stays in the record, so
clients must limit the length of its message.

store_outcome in tasks/lib/finalize_task writes this format.

coordq/work/values/blob_reference.py parses the `@<size>` prefix of an outcome line, and
coordq/work/flows/lookup.py reads stored errors.
]]
--- @import args_end, outcome_of from tasks/lib/record

-- Returns a task's complete result or error as JSON. Returns nil if the task has neither, or if the
-- key that held a large value is gone.
local function load_outcome(task)
  local line = outcome_of(task)
  if not line or string.sub(line, 1, 1) ~= '@' then return line end
  return redis.call('MGET', KEYS[1] .. 'o:' .. task.id)[1] or nil
end

-- Returns a record's text with its separately stored outcome inlined. Errors are always inlined,
-- and results only if they are smaller than `result_max` bytes.
local function with_outcome(task, result_max)
  local stop = args_end(task)
  local size = tonumber(string.match(task.text, '^\n@(%d+)', stop + 1) or '')
  local outcome = size
    and (task.state ~= STATE.SUCCEEDED or size < result_max)
    and load_outcome(task)
  return outcome and string.sub(task.text, 1, stop + 1) .. outcome or task.text
end

return { load_outcome = load_outcome, with_outcome = with_outcome }
