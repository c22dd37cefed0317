--[[
jobs/lib/log: records what happens in a job, for `job.stream`.

Each shard logs its own part, atomically with the event, and readers merge the parts by time.

STREAM job-log:<job> has the format of a task's output (see tasks/emit), so tasks/read_output reads
both. Only an entry of chunks has parts in `items`. The field `about` is
"<time_us> <agent> <kind> <task ID> <spec>", followed by the lines below. <agent> is "-" if readers
have to look it up, and <spec> has the task's queue, name, tenant and requirement.

  output    a copy of one write of chunks, since a task's output may expire long before its job
  start     the first run of a task
  approval  a line with the JSON array [key, request ID]
  message   a line "<lane><channel> <turn> <recipients>", the header, and the body
  cleared   takes the place of deleted entries, so that the numbering continues

The first task's start and chunks are not logged, so that a task which causes nothing pays nothing.
Readers take those chunks from the task's own output.

  LIST job-messages:<job>  the latest messages, newest first, as "<time_ms> <stream> <entry ID>".
                           bus/get_job_activity checks whether they have been handled
  ZSET job-logs            the jobs that have a log, scored by the last write or review; see
                           jobs/lib/review_logs
  STRING job-logs:written  the bytes that were logged since this key was created, a day ago at most

coordq/work/jobs/stream.py parses the entries by position.
]]
--- @import now_text, now_us from lib/clock
--- @import spend_work from lib/work
--- @import wake_readers from tasks/lib/output_readers
--- @import option from tasks/lib/record
--- @import shrink_output from tasks/lib/shrink_output

local ENTRY_BYTES, LOG_BYTES = 64, 400
local time_text = string.format('%.0f', now_us)
-- The logs that this call has written to.
local logs = {}

-- Returns a log's key, the number of its last item, and the size of all entries so far.
local function load_log(job)
  local key = KEYS[1] .. 'job-log:' .. job
  local newest = redis.pcall('XREVRANGE', key, '+', '-', 'COUNT', '1')[1]
  local last, bytes = string.match(newest and newest[1] or '0-0', '^(%d+)%-(%d+)$')
  local about = newest and newest[2][4] or ''
  return { key = key, last = tonumber(last), bytes = tonumber(bytes), about = about }
end

-- Deletes the oldest quarter of the items until the log is small enough. The newest entry stays.
local function trim(log)
  while log.bytes > JOBS.LOG_BYTES_MAX do
    local oldest = redis.pcall('XRANGE', log.key, '-', '+', 'COUNT', '1')[1]
    local number, bytes = string.match(oldest and oldest[1] or '', '^(%d+)%-(%d+)$')
    if not number or log.bytes - bytes <= JOBS.LOG_BYTES_MAX then return end
    local first_kept = number + math.ceil((log.last - number) / 4)
    if redis.call('XTRIM', log.key, 'MINID', string.format('%d', first_kept)) == 0 then return end
  end
end

-- Adds an entry with `count` items. `parts` begins with a comma, unless it is empty.
local function write_entry(log, count, parts, about)
  local items = string.format('[%d,"%s"', log.last + 1, string.sub(time_text, -6)) .. parts .. ']'
  log.last = log.last + count
  log.bytes = log.bytes + #items + #about + ENTRY_BYTES
  local id = string.format('%d-%d', log.last, log.bytes)
  redis.pcall('XADD', log.key, id, 'items', items, 'about', time_text .. ' ' .. about)
end

local function count_written(bytes)
  local key = KEYS[1] .. 'job-logs:written'
  local is_first = redis.pcall('INCRBY', key, string.format('%d', bytes)) == bytes
  if is_first then redis.call('PEXPIRE', key, 'JOBS.LOG_KEPT_MS') end
end

local function append(job, count, parts, about)
  if not logs[job] then
    logs[job] = load_log(job)
    redis.pcall('ZADD', KEYS[1] .. 'job-logs', now_text, job)
    wake_readers(job, true)
  end
  local log = logs[job]
  local is_new, bytes_before = log.last == 0, log.bytes
  write_entry(log, count, parts, about)
  count_written(log.bytes - bytes_before + (is_new and LOG_BYTES or 0))
  if is_new then shrink_output(log.key) end
  trim(log)
end

local function log_output(job, task_id, agent, spec, count, parts)
  append(job, count, ',' .. parts, agent .. ' output ' .. task_id .. ' ' .. spec)
end

local function log_task(job, task, kind, details)
  local spec = task.queue .. ' ' .. task.name
  for _, letter in ipairs({ OPTION.TENANT, OPTION.REQUIREMENT }) do
    local value = option(task, letter)
    if value then spec = spec .. ' ' .. letter .. '=' .. value end
  end
  append(job, 1, '', '- ' .. kind .. ' ' .. task.id .. ' ' .. spec .. details)
end

local function log_start(job, task)
  log_task(job, task, 'start', '')
end

local function log_approval(job, task, key, request)
  log_task(job, task, 'approval', '\n' .. cjson.encode({ key, tostring(request) }))
end

-- Logs a message, if its header names a job. `text` is the header, a newline and the body. `entry`
-- is its ID in the channel's stream, or nil for a reply. Only a session's turn has `recipients`.
local function log_message(stream, entry, text, recipients)
  local header_end = string.find(text, '\n', 1, true)
  local job = string.match(string.sub(text, 1, header_end), ',"j":"(%w+)"')
  if not job or #job ~= LENGTH.ID then return end
  local turn = recipients and string.match(entry, '^%d+') .. ' ' .. recipients or '0 *'
  append(job, 1, '', '- message - -\n' .. stream .. ' ' .. turn .. '\n' .. text)
  spend_work(6 + #text / WORK.BYTES_PER_UNIT)
  if not entry then return end
  local key = KEYS[1] .. 'job-messages:' .. job
  local length = redis.pcall('LPUSH', key, now_text .. ' ' .. stream .. ' ' .. entry)
  if (tonumber(length) or 0) > 2 * JOBS.MESSAGES_MAX then
    redis.call('LTRIM', key, 0, JOBS.MESSAGES_MAX - 1)
  end
  redis.call('PEXPIRE', key, 'JOBS.MESSAGE_WAIT_MS')
end

return {
  load_log = load_log,
  write_entry = write_entry,
  log_output = log_output,
  log_start = log_start,
  log_approval = log_approval,
  log_message = log_message,
}
