--[[
rq/claim: takes the next job from RQ's queues, creates a task for the job and claims the task.

KEYS[1]  root      prefix of every key of the shard; the scripts in rq/ also use RQ's keys, so they
                   need one server

ARGV[1]  claimant  the name of the claiming worker
ARGV[2]  id        the new task's ID, which also serves as the nonce (see tasks/claim)
ARGV[3]  lease_ms  the duration of the lease
ARGV[4]  jobs      prefix of RQ's job keys
ARGV[5]  suspended RQ's key that `rq suspend` sets
ARGV[6...] queues  the queues in order of preference, with four arguments for each:
         spec        the spec line of its tasks
         name        its name in RQ
         list        the key of its list of job IDs
         started     the key of its started registry

Returns  {claimed, suspended, empty, dropped, not_lists}
         claimed    the claimed task as {id, record}, or {} if there is none
         suspended  1 if RQ is suspended, else 0
         empty      the keys of the empty job lists, on which the caller may block
         dropped    up to 100 job IDs that were discarded, because the job has expired or was
                    deleted
         not_lists  the keys of job lists that have the wrong Redis type

In each queue, tasks that lost their worker come first. A job that leaves RQ's list enters RQ's
started registry at once, as <job id>:<task id>, so RQ always knows where it is. Its hash gets the
field coordq_task.

coordq/integrations/rq/calls.py duplicates the format of the entry in RQ's StartedJobRegistry.
]]
--- @import now from lib/clock
--- @import add_event from lib/event
--- @import flush_changes from tasks/lib/finalize_task
--- @import choose_tasks, find_previous_grant, grant_claims from tasks/lib/grant_claims
--- @import task_bytes from tasks/lib/make_ready
--- @import promote from tasks/lib/promote
--- @import change_counter, get_queue_settings from tasks/lib/queue
--- @import parse_record from tasks/lib/record
--- @import tasks/lib/retention as retention

local function claim()
  local DROPPED_MAX = 100
  local DESCRIPTION_MAX = 200
  local empty, dropped, not_lists = {}, {}, {}

  -- Truncates a string without splitting a UTF-8 character.
  local function shorten(text)
    if #text <= DESCRIPTION_MAX then return text end
    return string.gsub(string.sub(text, 1, DESCRIPTION_MAX), '[\194-\244][\128-\191]*$', '')
      .. '...'
  end

  -- Deletes an RQ job's previous task if that task is a dead letter. The dead letter is obsolete,
  -- because RQ has requeued the job.
  local function delete_dead_letter(id)
    if id and redis.call('ZSCORE', KEYS[1] .. 'dead', id) then retention.delete(id) end
  end

  local function create_task(job_id, spec, name, started)
    local key = ARG.jobs .. job_id
    local description, enqueued_at, last_task =
      unpack(redis.pcall('HMGET', key, 'description', 'enqueued_at', 'coordq_task'))
    local args = cjson.encode({
      job = job_id,
      queue = name,
      description = shorten(description or ''),
      enqueued_at = shorten(enqueued_at or ''),
    })
    local task = parse_record(STATE.READY .. '1\n' .. spec .. '\n' .. args)
    task.id = ARG.id
    delete_dead_letter(last_task)
    redis.pcall('HSET', key, 'status', 'started', 'coordq_task', task.id)
    -- Remove the job's TTL, which in RQ applies only while the job is queued.
    redis.call('PERSIST', key)
    redis.pcall(
      'ZADD',
      started,
      math.floor(now / 1000) + TASKS.RQ_STARTED_S,
      job_id .. ':' .. task.id
    )
    change_counter(task.queue, 'enqueued', 1)
    change_counter(task.queue, 'ready', 1)
    change_counter(task.queue, 'bytes', task_bytes(task))
    add_event(task.id, 'ready', task)
    return task
  end

  local function take_job(spec, name, list, started)
    while #dropped < DROPPED_MAX do
      local job_id = redis.pcall('LPOP', list)
      if type(job_id) ~= 'string' then
        table.insert(job_id and not_lists or empty, list)
        return nil
      end
      if redis.call('EXISTS', ARG.jobs .. job_id) == 1 then
        return create_task(job_id, spec, name, started)
      end
      dropped[#dropped + 1] = shorten(job_id)
    end
  end

  local function next_task()
    for at = ARG_INDEX.queues, #ARGV, 4 do
      local queue, name = string.match(ARGV[at], '^([^ ]+) ([^ ]+)')
      if not get_queue_settings(queue).paused then
        local task = choose_tasks(queue, ' ' .. name .. ' ', 1, ARG.claimant)[1]
          or take_job(unpack(ARGV, at, at + 3))
        if task or #dropped >= DROPPED_MAX then return task end
      end
    end
  end

  local granted = find_previous_grant(ARG.claimant, ARG.id)
  local suspended = redis.call('EXISTS', ARG.suspended)
  -- Take no job if the task ID is already in use. That happens when this call is a retry, and the
  -- stored reply of the original call is gone.
  if
    not granted
    and suspended + redis.call('EXISTS', KEYS[1] .. 'read-only', KEYS[1] .. 't:' .. ARG.id) == 0
  then
    -- Read the lease ZSET, so that the script fails now if that key has the wrong type. Failing
    -- later, after a job has been popped from its RQ queue, would lose the job.
    redis.call('ZCARD', KEYS[1] .. 'lease')
    promote()
    granted = grant_claims({ (next_task()) }, ARG.claimant, ARG.id, tonumber(ARG.lease_ms))
    flush_changes()
  end
  return { granted or {}, suspended, empty, dropped, not_lists }
end
return claim()
