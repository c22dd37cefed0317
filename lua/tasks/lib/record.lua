--[[
tasks/lib/record: reads and writes the text of a task's record.

A record is one string of three or four lines:

  status   <state><version> <fence> <attempt> <crashes> <since_ms> <worker> <reply_to> <flags>
           A new record may have only the first field. See STATE and FLAG; '-' means none.
  spec     <queue> <name>[ <OPTION>=<value>]...   (changed only by tasks/lib/replace_spec)
  args     a JSON object. It is '@' if the arguments are stored in p:<id>, and null if they were
           deleted
  outcome  the result or the last error as JSON, if there is one. It begins with '@' if the value is
           stored in o:<id>; see tasks/lib/outcome

In the status line, <version> grows with each change of state, and <fence> is the fencing token.
<since_ms> is when the task entered its state. <reply_to> names the reply lists of waiting clients.

A record is one string and not a hash, because MGET and MSET then read and write a whole batch in
two commands, and because it takes half the memory.

A "task" in these scripts is the table that parse_record returns. Changing its fields stores
nothing: the caller calls save_record, or writes format_record(task) to STRING t:<id>.

This is the only parser in Lua, apart from the fast paths in tasks/lib/plain_enqueue, plain_claim
and plain_finish, which compare whole lines. Python has its own in coordq/work/tasks/record.py and
calls/claim.py beside it.

coordq/work/tasks/options/spec.py parses the spec line.
]]
--- @import now from lib/clock

-- Parses a task record into a table. Returns nil if the text is not a valid record.
local function parse_record(text)
  -- First try the short status line of a new task, such as "q1", and then the full form. Each
  -- pattern item stops at a separator, so no input causes slow backtracking.
  local state, version, status_end = string.match(text, '^([' .. STATES.ALL .. '])(%d+)()\n')
  local fence = '0'
  local attempt = 0
  local crashes = 0
  local since = '0'
  local worker = '-'
  local reply_to = '-'
  local flags = '-'
  if not state then
    state, version, fence, attempt, crashes, since, worker, reply_to, flags, status_end =
      string.match(
        text,
        '^([' .. STATES.ALL .. '])(%d+) (%d+) (%d+) (%d+) (%d+) ([^ \n]+) ([^ \n]+) ([^ \n]+)()\n'
      )
    -- Reject numbers above 2^53, which would lose precision in Lua and be written back incorrectly.
    if not state or attempt + crashes + since > 2 ^ 53 then return nil end
  end
  if #version > 15 then return nil end
  local queue, name, options, args_start =
    string.match(text, '^\n([^ \n]+) ([^ \n]+)([^\n]*)\n()', status_end)
  if not queue then return nil end
  return {
    text = text,
    status_end = status_end,
    args_start = args_start,
    state = state,
    version = tonumber(version),
    fence = fence,
    attempt = tonumber(attempt),
    crashes = tonumber(crashes),
    since = since,
    worker = worker,
    reply_to = reply_to,
    flags = flags,
    queue = queue,
    name = name,
    options = options,
  }
end

-- Returns the task `id`, or nil if its record is missing or unreadable. Uses MGET, because GET
-- would abort the script on a key of the wrong type.
local function load_record(id)
  local text = redis.call('MGET', KEYS[1] .. 't:' .. id)[1]
  local task = text and parse_record(text)
  if task then task.id = id end
  return task
end

-- Returns the task `id` like load_record, but `text` may end anywhere after the spec line. So the
-- time does not grow with the size of the arguments, and the task must not be written back.
local function load_head(id)
  local size = 512
  while true do
    local text = redis.pcall('GETRANGE', KEYS[1] .. 't:' .. id, '0', string.format('%d', size - 1))
    if type(text) ~= 'string' then return nil end
    local task = parse_record(text)
    if task then task.id = id end
    if task or #text < size then return task end
    size = size * 8
  end
end

-- Returns the STATE of the task `id`, or "" if it has no record.
local function load_state(id)
  local state = redis.pcall('GETRANGE', KEYS[1] .. 't:' .. id, '0', '0')
  return type(state) == 'string' and state or ''
end

local function is_unfinished(id)
  return string.find(load_state(id), '[' .. STATES.UNFINISHED .. ']') ~= nil
end

-- Returns the position in `task.text` at which the line of arguments ends.
local function args_end(task)
  local newline = string.find(task.text, '\n', task.args_start, true)
  return newline and newline - 1 or #task.text
end

-- Returns the text to store for `task`, with a status line built from its current fields. If
-- `outcome` (a result or error) is given, it becomes the record's last line.
local function format_record(task, outcome)
  local status = string.format(
    '%s%d %s %d %d %d %s %s %s',
    task.state,
    task.version,
    task.fence,
    task.attempt,
    task.crashes,
    task.since,
    task.worker,
    task.reply_to,
    task.flags
  )
  if outcome and outcome ~= '' then
    return status .. string.sub(task.text, task.status_end, args_end(task)) .. '\n' .. outcome
  end
  return status .. string.sub(task.text, task.status_end)
end

local function save_record(task)
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
end

-- Moves a task to a new state. The caller writes the record.
local function enter_state(task, state)
  task.state = state
  task.version = task.version + 1
  task.since = now
end

-- Returns the record's outcome line, or nil if it has none.
local function outcome_of(task)
  local stop = args_end(task)
  return stop < #task.text and string.sub(task.text, stop + 2) or nil
end

local function has_flag(task, flag)
  return task.flags ~= FLAG.NONE and string.find(task.flags, flag, 1, true) ~= nil
end

-- Returns whether the task has any of `flags`, a string of concatenated FLAG letters.
local function has_any_flag(task, flags)
  return task.flags ~= FLAG.NONE and string.find(task.flags, '[' .. flags .. ']') ~= nil
end

local function add_flag(task, letter)
  if task.flags == FLAG.NONE then
    task.flags = letter
  elseif not string.find(task.flags, letter, 1, true) then
    task.flags = task.flags .. letter
  end
end

-- Removes a flag, and returns whether it was set. To remove several flags, pass a Lua pattern such
-- as "[ab]" as `letter`.
local function remove_flag(task, letter)
  local rest, amount = string.gsub(task.flags, letter, '')
  task.flags = rest == '' and FLAG.NONE or rest
  return amount > 0
end

-- Returns an option's value, or nil. A malformed number counts as missing, because an arithmetic
-- error would abort the script and affect the rest of the batch.
local function option(task, letter)
  if task.options == '' then return nil end
  local _, stop = string.find(task.options, ' ' .. letter .. '=', 1, true)
  local value = stop and string.match(task.options, '^[^ ]+', stop + 1)
  if not value then return nil end
  local WHOLE_NUMBERS = OPTION.RESULT_TTL
    .. OPTION.QUEUE_TIMEOUT
    .. OPTION.TOTAL_TIMEOUT
    .. OPTION.DELAY_AFTER_PARENTS
    .. OPTION.RUN_TIMEOUT
    .. OPTION.SIGNAL_OCCURRENCE
    .. OPTION.MAX_CRASHES
  if string.find(WHOLE_NUMBERS, letter, 1, true) then
    return #value <= 13 and string.match(value, '^%d+$') or nil
  end
  if letter == OPTION.COST then
    return math.abs(tonumber(value) or math.huge) < 2 ^ 53 and value or nil
  end
  if letter == OPTION.PRIORITY then return string.match(value, '^[0-3]$') end
  return value
end

local function has_ended(task)
  local state = task.state
  return state == STATE.SUCCEEDED or state == STATE.FAILED or state == STATE.CANCELLED
end

-- Returns whether a task, which may be nil, is running under a claim ("id|fence").
local function runs_under(task, member)
  return task and task.state == STATE.RUNNING and task.fence == string.sub(member, LENGTH.ID + 2)
end

-- Returns whether `name` identifies a worker's child process ("<worker>/<child>"), as opposed to an
-- outside agent.
local function is_worker_child(name)
  return string.find(name, '/%d') ~= nil
end

return {
  parse_record = parse_record,
  load_record = load_record,
  load_head = load_head,
  load_state = load_state,
  is_unfinished = is_unfinished,
  args_end = args_end,
  format_record = format_record,
  save_record = save_record,
  enter_state = enter_state,
  outcome_of = outcome_of,
  has_flag = has_flag,
  has_any_flag = has_any_flag,
  add_flag = add_flag,
  remove_flag = remove_flag,
  option = option,
  has_ended = has_ended,
  runs_under = runs_under,
  is_worker_child = is_worker_child,
}
