--[[
jobs/lib/members: tracks the unfinished tasks of each job, so that a cancel can reach them.

A *job* is a first task and all that it causes. The other tasks name the job in OPTION.JOB. Each
shard keeps track of its own tasks, so that joining a job is atomic with the creation of a task:

  ZSET job-members:<job>      the unfinished tasks with OPTION.JOB. The score is TO_CANCEL, or
                              LEFT_ALONE if the task was told to stop, or has OPTION.IS_CLEAN_UP
  SET job-failed:<job>        the tasks with OPTION.JOB that have failed, until they are retried or
                              deleted
  STRING job-cancelled:<job>  the reason for which the job was cancelled. It is on every shard, and
                              lasts JOBS.CANCEL_KEPT_MS or until one of the job's tasks is retried

The first task is not listed, so that a task which causes nothing pays nothing.
]]
--- @import now_text from lib/clock
--- @import send_to_other_shards from shards/lib/outbox
--- @import is_unfinished, option from tasks/lib/record

local TO_CANCEL, LEFT_ALONE = '0', '1'

local function job_of(task)
  return option(task, OPTION.JOB) or option(task, OPTION.FLOW) or task.id
end

-- Returns the reason for which a job was cancelled, or false.
local function cancel_reason(job)
  return redis.call('MGET', KEYS[1] .. 'job-cancelled:' .. job)[1]
end

-- Adds the new tasks `ids` to the job that their spec line names, if any. If the job is cancelled,
-- a timer cancels them too.
local function join_job(spec, ids)
  local job = string.match(spec, ' ' .. OPTION.JOB .. '=(%w+)')
  if not job or #ids == 0 then return end
  local is_clean_up = string.find(spec, ' ' .. OPTION.IS_CLEAN_UP .. '=', 1, true)
  local members = {}
  for _, id in ipairs(ids) do
    members[#members + 1] = is_clean_up and LEFT_ALONE or TO_CANCEL
    members[#members + 1] = id
  end
  redis.pcall('ZADD', KEYS[1] .. 'job-members:' .. job, unpack(members))
  if cancel_reason(job) then
    redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.JOB_CANCEL .. job)
  end
end

local function leave_job(task)
  local job = option(task, OPTION.JOB)
  if not job then return end
  redis.pcall('ZREM', KEYS[1] .. 'job-members:' .. job, task.id)
  if task.state == STATE.FAILED then
    redis.pcall('SADD', KEYS[1] .. 'job-failed:' .. job, task.id)
  end
end

local function forget_failure(task)
  local job = option(task, OPTION.JOB)
  if job then redis.pcall('SREM', KEYS[1] .. 'job-failed:' .. job, task.id) end
end

-- Returns whether a job may have unfinished members on this shard. A worker of 0.5.0 ends a task
-- without removing it, so this removes some of those.
local function has_members(job)
  local CHECKED_MAX = 10
  local key = KEYS[1] .. 'job-members:' .. job
  for _, id in ipairs(redis.pcall('ZRANGE', key, 0, CHECKED_MAX - 1)) do
    if is_unfinished(id) then return true end
    redis.call('ZREM', key, id)
  end
  return redis.call('EXISTS', key) == 1
end

local function lift_cancel(job)
  return redis.call('DEL', KEYS[1] .. 'job-cancelled:' .. job) == 1
end

-- Adds a retried task to its job again. Whoever retries it wants it to run, with all that it
-- causes, so the job is no longer cancelled.
local function rejoin_job(task)
  local job = job_of(task)
  if lift_cancel(job) then send_to_other_shards('lift-job-cancel', job) end
  forget_failure(task)
  join_job(task.options, { task.id })
end

-- Returns up to `amount` members that a cancel has yet to reach, and notes that it has.
local function take_members_to_cancel(job, amount)
  local key = KEYS[1] .. 'job-members:' .. job
  local ids = redis.pcall('ZRANGEBYSCORE', key, TO_CANCEL, TO_CANCEL, 'LIMIT', 0, amount)
  for _, id in ipairs(ids) do
    redis.call('ZADD', key, LEFT_ALONE, id)
  end
  return ids
end

return {
  job_of = job_of,
  cancel_reason = cancel_reason,
  join_job = join_job,
  leave_job = leave_job,
  forget_failure = forget_failure,
  has_members = has_members,
  lift_cancel = lift_cancel,
  rejoin_job = rejoin_job,
  take_members_to_cancel = take_members_to_cancel,
}
