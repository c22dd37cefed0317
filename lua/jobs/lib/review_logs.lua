--[[
jobs/lib/review_logs: deletes the logs of jobs (see jobs/lib/log) when they are no longer needed.

A log is reviewed when it has been quiet for a while; see jobs/expire_logs. It is deleted if nothing
else of its job is stored. Only the shard of the job's first task or flow knows that, so other shards
ask it through shards/lib/outbox. STRING job-logs-deleted has the time of the latest write to any
deleted log, which tells readers that a job may have lost items.

Any other log is *cleared* if Redis is nearly full, or after JOBS.LOG_QUIET_MAX_MS without a write.
Its numbering stays, so readers find a gap.
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work
--- @import load_log, write_entry from jobs/lib/log
--- @import has_members from jobs/lib/members
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox

-- Returns whether a job's first task or flow is stored. Call it on the shard that its ID names.
local function is_job_stored(job)
  return redis.call('EXISTS', KEYS[1] .. 'flow:' .. job, KEYS[1] .. 't:' .. job) > 0
end

-- Deletes or clears a log if that is allowed. Returns whether it has freed memory.
local function review_log(job, is_stored, is_nearly_full)
  local log = load_log(job)
  local written_us, kind = string.match(log.about, '^(%d+) %S+ (%l+)')
  local written_ms = math.floor((tonumber(written_us) or 0) / 1000)
  spend_work(#log.about / WORK.BYTES_PER_UNIT)
  if not (is_stored or has_members(job)) or log.last == 0 then
    local key = KEYS[1] .. 'job-logs-deleted'
    local latest_ms = math.max(written_ms, tonumber(redis.call('MGET', key)[1] or 0) or 0)
    redis.call('SET', key, string.format('%d', latest_ms))
    redis.call('UNLINK', log.key)
    redis.call('ZREM', KEYS[1] .. 'job-logs', job)
    return true
  end
  local is_too_old = now - written_ms > JOBS.LOG_QUIET_MAX_MS
  if kind == 'cleared' or not (is_too_old or is_nearly_full) then return false end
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
    local is_remote = is_on_other_shard(job)
    if is_remote and not is_nearly_full then
      send_to_shard(job, 'ask-if-job-is-stored', job, own_shard)
    elseif review_log(job, is_remote or is_job_stored(job), is_nearly_full) then
      has_freed = true
    end
    spend_work(WORK.PER_TRANSITION)
  end
  return has_freed, #jobs == PAGE
end

return { is_job_stored = is_job_stored, review_log = review_log, review_logs = review_logs }
