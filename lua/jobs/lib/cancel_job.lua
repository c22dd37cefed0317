--[[
jobs/lib/cancel_job: cancels this shard's tasks of a job, a page at a time.

The timer DUE.JOB_CANCEL continues the work. See jobs/lib/members for the keys.
]]
--- @import now_text from lib/clock
--- @import close_cancelled_session from lib/features
--- @import spend_work, work_left from lib/work
--- @import flows/lib/propagate_completion as flows
--- @import cancel_reason, job_of, take_members_to_cancel from jobs/lib/members
--- @import cancel_task from tasks/lib/cancel
--- @import add_flag, has_ended, load_head, load_record, option from tasks/lib/record
--- @import tasks/lib/retention as retention

-- Starts to cancel a flow, if the job has started it. The flow then ends as cancelled, and not as
-- failed. A flow of which the job has only some nodes continues.
local function cancel_own_flow(flow, job, reason)
  local key = KEYS[1] .. 'flow:' .. flow
  local state, cancelled_at = unpack(redis.pcall('HMGET', key, 'state', 'cancel'))
  if state ~= 'running' or cancelled_at then return end
  local first_node = load_head(redis.call('LINDEX', key .. ':ids', 0) or '')
  local was_started_by_job = first_node and first_node.id ~= job and job_of(first_node) == job
  if flow ~= job and not was_started_by_job then return end
  redis.call('HSET', key, 'cancel', now_text)
  flows.cancel_page(flow, 0, 1, reason, 0, '')
end

-- Cancels a member of a cancelled job. Returns its record, or nil if it had ended already.
local function cancel_member(id, job, reason)
  local head = load_head(id)
  local flow = head and option(head, OPTION.FLOW)
  if flow then cancel_own_flow(flow, job, reason) end
  local task = load_record(id)
  if not task or has_ended(task) then return nil end
  -- With this flag, a child continues when its parent is retried.
  if option(task, OPTION.SPAWNED_BY) then add_flag(task, FLAG.CANCELLED_WITH_PARENT) end
  cancel_task(task, reason)
  return task
end

-- Closes some of the sessions that a job has opened, and returns whether that were all.
local function close_sessions(job)
  repeat
    local id = redis.call('SPOP', KEYS[1] .. 'job-sessions:' .. job)
    if not id then return true end
    close_cancelled_session(id)
  until work_left() <= 0
  return false
end

-- Cancels the next page of a cancelled job's members.
local function continue_job_cancel(job)
  local reason = cancel_reason(job)
  if not reason then return end
  -- Leave half of the work budget for the tasks that wait for the cancelled ones.
  local amount = math.max(1, math.floor(work_left() / WORK.PER_TRANSITION / 2))
  local ids = take_members_to_cancel(job, amount)
  for _, id in ipairs(ids) do
    local is_stale = not cancel_member(id, job, reason)
    if is_stale then redis.call('ZREM', KEYS[1] .. 'job-members:' .. job, id) end
    spend_work(WORK.PER_TRANSITION)
  end
  if #ids == amount or not close_sessions(job) then
    redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.JOB_CANCEL .. job)
  end
end

-- Marks a job as cancelled on this shard, and starts to cancel its tasks.
local function cancel_job(job, reason)
  redis.call('SET', KEYS[1] .. 'job-cancelled:' .. job, reason, 'PX', 'JOBS.CANCEL_KEPT_MS')
  local first_task = load_record(job)
  if first_task and has_ended(first_task) then
    retention.cancel_after_end(first_task) -- The children that 0.5.0 has spawned name no job.
  elseif first_task then
    cancel_task(first_task, reason)
  end
  cancel_own_flow(job, job, reason)
  continue_job_cancel(job)
end

return {
  cancel_member = cancel_member,
  continue_job_cancel = continue_job_cancel,
  cancel_job = cancel_job,
}
