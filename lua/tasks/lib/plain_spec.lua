--[[
tasks/lib/plain_spec: checks whether a task's options allow the fast paths of claim and finish.
]]
-- Splits a record's second line into queue, task name and options. Returns nil if an option needs
-- extra work when the task is claimed or succeeds, which rules out the fast path.
local function read_plain_spec(spec)
  local queue, name, options = string.match(spec, '^([^ ]+) ([^ ]+)(.*)')
  -- Matches any option that rules out the fast path. scripts/generate writes this list from the
  -- `fast_path` field in options/table.py.
  local OTHER_OPTION = ' [^'
    .. OPTION.BACKOFF
    .. OPTION.COST
    .. OPTION.ESTIMATE
    .. OPTION.HEADERS
    .. OPTION.MAX_ATTEMPTS
    .. OPTION.MESSAGE_CHAIN
    .. OPTION.PRIORITY
    .. OPTION.REQUIREMENT
    .. OPTION.RESULT_TTL
    .. OPTION.RUN_TIMEOUT
    .. OPTION.UNDECLARED
    .. ']'
  if options == '' then return queue, name, options end
  if not queue or string.find(options, OTHER_OPTION) then return nil end
  if string.find(options, END_NOTICE.HEADER, 1, true) then return nil end
  return queue, name, options
end

return { read_plain_spec = read_plain_spec }
