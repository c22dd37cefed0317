--[[
history/lib/runs: records a task's runs, and summarizes them in the history when the task ends.

STRING earlier-runs:<id> is created by the first run that does not end the task. Dead letters keep
the key, because they may be requeued.

The key's first line is "<started_ms> <duration_ms> <cost>". These are the time of the first start,
the running time of the current attempt, and the total reported cost. Each further line is a recent
error as a JSON object. Retries often fail in the same way, so to save space, an error omits its
type, message, reason and step if they equal the previous error's.

A script that ends a run calls note_run while the task is still running, and later `add` or
`summarize`. In between, the run is stored in `task.run`.

coordq/work/tasks/history/model.py and calls.py in the same folder parse earlier-runs:<id> by
position.
]]
--- @import now, now_text from lib/clock
--- @import spend_work from lib/work
--- @import HISTORY_KEY, read_history_settings from history/lib/pages
--- @import add_to_history, count_attempts, count_cost from history/lib/writer
--- @import has_flag, option from tasks/lib/record

local task_runs = {}

local function runs_key(task)
  return KEYS[1] .. 'earlier-runs:' .. task.id
end

-- Splits an error's JSON in two. The first part describes the attempt (number, times, worker). The
-- second part starts at "type" and describes the error. It is nil if it was omitted as a repeat of
-- the previous error.
local function split_error(line)
  local type_start = string.find(line, ',"type":', 1, true)
  if not type_start then return string.sub(line, 1, -2) end
  return string.sub(line, 1, type_start - 1), string.sub(line, type_start)
end

local function read_earlier_runs(task)
  local runs = { started_ms = 0, duration_ms = 0, cost = 0, errors = {} }
  -- A record has version 1 when enqueued and 2 in its first run, so only higher versions can have
  -- earlier runs.
  local text = task.version > 2 and redis.call('MGET', runs_key(task))[1]
  local started_ms, duration_ms, cost = string.match(text or '', '^(%d+) (%d+) (%S+)')
  if not started_ms then return runs end
  spend_work(1 + #text / WORK.BYTES_PER_UNIT)
  runs.is_stored = true
  runs.started_ms = tonumber(started_ms)
  runs.duration_ms = tonumber(duration_ms)
  runs.cost = tonumber(cost) or 0
  local description = '}'
  for line in string.gmatch(text, '\n({[^\n\t]*})') do
    local attempt, own_description = split_error(line)
    description = own_description or description
    runs.errors[#runs.errors + 1] = attempt .. description
  end
  return runs
end

local function write_earlier_runs(task, runs)
  local lines = { string.format('%d %d %.15g', runs.started_ms, runs.duration_ms, runs.cost) }
  local previous_description
  for _, line in ipairs(runs.errors) do
    local attempt, description = split_error(line)
    lines[#lines + 1] = description == previous_description and attempt .. '}' or line
    previous_description = description
  end
  redis.call('SET', runs_key(task), table.concat(lines, '\n'))
end

-- Encodes an error field as JSON. A long string is truncated at a UTF-8 boundary and ends in "...".
local function short_json(text)
  local BYTES_MAX = 300
  if type(text) ~= 'string' then return '""' end
  if #text <= BYTES_MAX then return cjson.encode(text) end
  local start = string.gsub(string.sub(text, 1, BYTES_MAX), '[\192-\255][\128-\191]*$', '')
  return cjson.encode(start .. '...')
end

-- Caches the last decoded error, because tasks that are cancelled together all have the same error.
local last_error, last_description

local function describe_error(stored_error)
  if stored_error == last_error then return last_description end
  local is_json, fields = pcall(cjson.decode, stored_error)
  if not is_json or type(fields) ~= 'table' then fields = {} end
  spend_work(2 + #stored_error / WORK.BYTES_PER_UNIT)
  last_error = stored_error
  last_description = string.format(
    '"type":%s,"message":%s,"reason":%s,"step":%s',
    short_json(fields.type),
    short_json(fields.message),
    short_json(fields.reason),
    short_json(fields.call or fields.step)
  )
  return last_description
end

local function add_error(runs, run, stored_error)
  local ERRORS_MAX = 25
  if #runs.errors >= ERRORS_MAX then table.remove(runs.errors, 1) end
  runs.errors[#runs.errors + 1] = string.format(
    '{"attempt":%d,"ended_ms":%d,"duration_ms":%d,"worker":%s,"release":%s,%s}',
    run and run.attempt or 0,
    now,
    runs.duration_ms,
    short_json(run and run.worker),
    short_json(run and run.release ~= '-' and run.release),
    describe_error(stored_error)
  )
end

-- Returns whether to add an ended task to the history. The internal task that calls another task's
-- on_end hooks is only added if it had errors. There can be one for every ended task, so these
-- tasks could otherwise fill half of the history.
local function is_worth_keeping(task_name, runs)
  return task_name ~= END_NOTICE.NAME or #runs.errors > 0
end

-- Returns a task's totals over its earlier runs and the optional current `run`. Also adds the cost
-- of `run` to the statistics.
local function all_runs(task, run)
  local runs = read_earlier_runs(task)
  if not run then return runs end
  if runs.started_ms == 0 then runs.started_ms = run.started_ms end
  runs.duration_ms = runs.duration_ms + math.max(0, now - run.started_ms)
  if run.cost > 0 then
    runs.cost = runs.cost + run.cost
    count_cost(run.name, run.release, run.cost)
  end
  return runs
end

-- release_of returns the release name of a worker process's code, as stored by its worker's
-- heartbeats. It is used when a run ends without a report from the worker, as in a crash.
local releases_by_worker = {}
function task_runs.release_of(claimant)
  local worker = string.match(claimant, '^[^/]*')
  if not releases_by_worker[worker] then
    -- Unlike GET, MGET does not fail on a key of the wrong type.
    local text = redis.call('MGET', KEYS[1] .. 'worker:' .. worker)[1] or ''
    spend_work(1 + #text / WORK.BYTES_PER_UNIT)
    local is_json, info = pcall(cjson.decode, text)
    local release = is_json and type(info) == 'table' and info.release
    releases_by_worker[worker] = type(release) == 'string' and string.match(release, '^%S+$') or '-'
  end
  return releases_by_worker[worker]
end

-- Saves the current run's details in `task.run`. All parameters but `task` are optional. `name`
-- overrides the task name in the history and statistics.
function task_runs.note_run(task, release, cost, name)
  task.run = {
    name = name or task.name,
    started_ms = tonumber(task.since),
    attempt = task.attempt,
    worker = task.worker,
    release = release or '-',
    cost = cost and cost < math.huge and cost or 0,
  }
end

local function take_run(task)
  local run = task.run
  task.run = nil
  return run
end

-- Stores a run that did not end its task. Pass `stored_error` if the run's attempt failed.
function task_runs.add(task, stored_error)
  local run = take_run(task)
  local runs = all_runs(task, run)
  if stored_error then
    add_error(runs, run, stored_error)
    count_attempts(run.name, run.release, 'retried', runs.duration_ms, 1)
    runs.duration_ms = 0
  end
  write_earlier_runs(task, runs)
end

-- Stores a run that was interrupted through no fault of its own. Its attempt continues in the next
-- run, so the statistics do not count it, and a deploy does not look like a rise in errors.
function task_runs.add_interrupted(task, why)
  local run = take_run(task)
  local runs = all_runs(task, run)
  local interruption = { type = 'interrupted', message = why, reason = 'interrupted' }
  add_error(runs, run, cjson.encode(interruption))
  write_earlier_runs(task, runs)
end

-- Revokes the history entry of a task that is about to run again, so that listings do not show the
-- old outcome after the record expires. Dead letters are skipped, since they are not listed from
-- the history.
function task_runs.revoke_end(task)
  if task.state ~= STATE.SUCCEEDED and task.state ~= STATE.CANCELLED then return end
  local key = HISTORY_KEY .. ':revoked'
  redis.pcall('ZADD', key, task.since, task.id .. ' ' .. task.since)
  redis.call('PEXPIRE', key, string.format('%d', read_history_settings().max_age_ms))
end

-- Returns "<queue> <name>", followed by the only options that the history keeps: the priority, the
-- tenant and the job.
local function short_spec(task, name)
  local spec = task.queue .. ' ' .. name
  local priority = option(task, OPTION.PRIORITY)
  local tenant = option(task, OPTION.TENANT)
  local job = option(task, OPTION.JOB) or option(task, OPTION.FLOW)
  if priority then spec = spec .. ' ' .. OPTION.PRIORITY .. '=' .. priority end
  if tenant then spec = spec .. ' ' .. OPTION.TENANT .. '=' .. tenant end
  if job then spec = spec .. ' ' .. OPTION.JOB .. '=' .. job end
  -- A reader of the job's stream has to know whether chunks have expired with the first task.
  local may_have_output = not job and has_flag(task, FLAG.HAS_OUTPUT)
  if may_have_output and redis.call('EXISTS', KEYS[1] .. 'output:' .. task.id) == 1 then
    spec = spec .. ' ' .. OPTION.HAD_OUTPUT .. '=1'
  end
  return spec
end

-- Adds an ending task to the history and the statistics. Call this before setting the task's final
-- state. `outcome` is the counter to increment, such as "failed", unless `task.run.outcome`
-- overrides it. `body` is the task's result or error.
function task_runs.summarize(task, state, outcome, body)
  if not task.run and task.state == STATE.RUNNING then task_runs.note_run(task) end
  local run = take_run(task)
  local name = run and run.name or task.name
  local runs = all_runs(task, run)
  local release = run and run.release or '-'
  if state ~= STATE.SUCCEEDED then add_error(runs, run, body or '') end
  count_attempts(name, release, run and run.outcome or outcome, run and runs.duration_ms, 1)
  local summary = string.format(
    '%s %s %d %d %d %.15g %s %s %s\t[%s]',
    state,
    now_text,
    runs.started_ms,
    runs.duration_ms,
    task.attempt,
    runs.cost,
    task.worker,
    release,
    short_spec(task, name),
    table.concat(runs.errors, ',')
  )
  if is_worth_keeping(name, runs) then add_to_history(summary, task.id) end
  if state == STATE.FAILED then
    runs.duration_ms = 0
    write_earlier_runs(task, runs)
  elseif runs.is_stored then
    redis.call('DEL', runs_key(task))
  end
end

return task_runs
