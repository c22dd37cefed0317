--[[
tasks/lib/record: reads and writes the text of a task's record.

A record is one string of three or four lines:

  status   <state><version> <fence> <attempt> <crashes> <since_ms> <worker> <mailbox> <flags>
           a new record may have the first word only; state is w waiting, d scheduled, q ready, r running,
           p suspended, s succeeded, f failed, c cancelled; '-' means none
  spec     <queue> <name>[ <k>=<value>]...   never changes
  args     a JSON object, or '@' when it is stored in p:<id>
  outcome  JSON: the result, or the last error; missing until there is one; begins with '@' when it is stored in
           o:<id>, see tasks/lib/outcome

It is one string and not a hash, because MGET and MSET then read and write a whole batch in two commands,
and because it takes half the memory. Flags: x cancel requested, k total timeout passed,
s checkpoint:<id> exists, t it has steps, h holds limit slots, g has paid its limits;
i has reported its spending, w budget:<id> exists, f it has output or readers of it; l see tasks/lib/release_claim;
q see tasks/lib/put_backs; a b j m n o u v z y: see flows/lib/propagate_completion; c d e p r: see tasks/lib/retention.
]]
local function parse_record(text)
  -- each repetition ends at a separator that it cannot match, so no text makes this slow
  local state, version, status_end = string.match(text, '^([qrsdwpfc])(%d+)()\n')
  local fence, attempt, crashes, since, worker, mailbox, flags = '0', 0, 0, '0', '-', '-', '-'
  if not state then
    state, version, fence, attempt, crashes, since, worker, mailbox, flags, status_end =
      string.match(
        text,
        '^([qrsdwpfc])(%d+) (%d+) (%d+) (%d+) (%d+) ([^ \n]+) ([^ \n]+) ([^ \n]+)()\n'
      )
    if not state or attempt + crashes + since > 2 ^ 53 then return nil end -- such numbers cannot be written back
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
    mailbox = mailbox,
    flags = flags,
    queue = queue,
    name = name,
    options = options,
  }
end

-- Returns the record of `id`, or nil when there is none or the key holds something else. MGET and not GET,
-- because GET raises an error at a key of another type, which would stop the script half-way.
local function load_record(id)
  local text = redis.call('MGET', KEYS[1] .. 't:' .. id)[1]
  local task = text and parse_record(text)
  if task then task.id = id end
  return task
end

local function args_end(task)
  local newline = string.find(task.text, '\n', task.args_start, true)
  return newline and newline - 1 or #task.text
end

-- Returns the record's text with a new status line and, if `outcome` is given, a new last line.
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
    task.mailbox,
    task.flags
  )
  if outcome and outcome ~= '' then
    return status .. string.sub(task.text, task.status_end, args_end(task)) .. '\n' .. outcome
  end
  return status .. string.sub(task.text, task.status_end)
end

-- Returns the last line, JSON, or nil.
local function outcome_of(task)
  local stop = args_end(task)
  return stop < #task.text and string.sub(task.text, stop + 2) or nil
end

local function has_flag(task, flag)
  return task.flags ~= FLAG.NONE and string.find(task.flags, flag, 1, true) ~= nil
end

-- Returns whether the task has one of several flags, which the caller joins with `..`.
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

-- letter: one, or several in brackets. Returns whether it had the flag.
local function remove_flag(task, letter)
  local rest, amount = string.gsub(task.flags, letter, '')
  task.flags = rest == '' and '-' or rest
  return amount > 0
end

-- Returns the value of an option, or nil. One that scripts cannot compute with counts as missing: an error would stop
-- a script half-way, with the other tasks of its batch.
local function option(task, letter)
  if task.options == '' then return nil end
  local _, stop = string.find(task.options, ' ' .. letter .. '=', 1, true)
  local value = stop and string.match(task.options, '^[^ ]+', stop + 1)
  if not value then return nil end
  if string.find('txdDyOK', letter, 1, true) then
    return #value <= 13 and string.match(value, '^%d+$') or nil
  end
  if letter == 'C' then return math.abs(tonumber(value) or math.huge) < 2 ^ 53 and value or nil end
  if letter == 'p' then return string.match(value, '^[0-3]$') end
  return value
end

local function has_ended(task)
  local state = task.state
  return state == STATE.SUCCEEDED or state == STATE.FAILED or state == STATE.CANCELLED
end
