--[[
jobs/lib/review_logs: deletes the logs of jobs (see jobs/lib/log) when they are no longer needed.

A log is reviewed when it has been quiet for JOBS.LOG_KEPT_MS, or sooner if Redis is nearly full.
Only the shard of the job's first task or flow knows the job's state, so other shards ask it through
shards/lib/outbox.

  gone     Nothing else is stored, so the log is deleted. STRING job-logs-deleted has the time of the
           latest write to any deleted log, which tells readers that a job may have lost items
  ended    The log is cleared if Redis is nearly full. Its numbering stays, so readers find a gap
  running  The log stays

In any state, a log is cleared when it has been quiet for JOBS.LOG_QUIET_MAX_MS.
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work
--- @import load_log, write_entry from jobs/lib/log
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import is_unfinished, load_state from tasks/lib/record

-- Returns the state of a job's first task or flow. Call it on the shard that the job's ID names.
local function state_of_job(job)
  local flow = redis.pcall('HGET', KEYS[1] .. 'flow:' .. job, 'state')
  local is_flow_open = flow == 'building' or flow == 'running' or flow == 'retrying'
  if is_flow_open or is_unfinished(job) then return 'running' end
  return (flow or load_state(job) ~= '') and 'ended' or 'gone'
end

-- Deletes or clears a log as the job's `state` allows. Returns whether it has freed memory.
local function review_log(job, state, is_nearly_full)
  if redis.call('EXISTS', KEYS[1] .. 'job-members:' .. job) == 1 then state = 'running' end
  local log = load_log(job)
  local written_us, kind = string.match(log.about, '^(%d+) %S+ (%l+)')
  local written_ms = math.floor((tonumber(written_us) or 0) / 1000)
  spend_work(#log.about / WORK.BYTES_PER_UNIT)
  if state == 'gone' or log.last == 0 then
    local key = KEYS[1] .. 'job-logs-deleted'
    local latest_ms = math.max(written_ms, tonumber(redis.call('MGET', key)[1] or 0) or 0)
    redis.call('SET', key, string.format('%d', latest_ms))
    redis.call('UNLINK', log.key)
    redis.call('ZREM', KEYS[1] .. 'job-logs', job)
    return true
  end
  local is_too_old = now - written_ms > JOBS.LOG_QUIET_MAX_MS
  if kind == 'cleared' or not (is_too_old or state == 'ended' and is_nearly_full) then
    return false
  end
  redis.call('UNLINK', log.key)
  write_entry(log, 0, '', '- cleared - -')
  return true
end

-- Reviews a page of the logs that have been quiet for `quiet_ms`. Returns whether it has freed
-- memory, and whether more logs may be due.
local function review_logs(quiet_ms, is_nearly_full)
  local PAGE, PAUSE_MS = 40, 60000
  local key = KEYS[1] .. 'job-logs'
  local before = string.format('%d', now - quiet_ms)
  local own_shard = string.match(KEYS[1], '(%d+)}:$')
  local jobs = redis.pcall('ZRANGEBYSCORE', key, '-inf', before, 'LIMIT', 0, PAGE)
  local has_freed = false
  for _, job in ipairs(jobs) do
    if work_left() <= 0 then return has_freed, true end
    redis.call('ZADD', key, string.format('%d', now + PAUSE_MS), job)
    if is_on_other_shard(job) then
      send_to_shard(job, 'ask-job-state', job, own_shard, is_nearly_full and '1' or '0')
    elseif review_log(job, state_of_job(job), is_nearly_full) then
      has_freed = true
    end
    spend_work(WORK.PER_TRANSITION)
  end
  return has_freed, #jobs == PAGE
end

return { state_of_job = state_of_job, review_log = review_log, review_logs = review_logs }
