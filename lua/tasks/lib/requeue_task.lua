--[[
tasks/lib/requeue_task: makes a task ready again, as tasks/requeue_tasks describes.

The caller prepares the journal, and ends with flush_changes().
]]
--- @include tasks/lib/finalize_task
-- Starts its timeouts again, and takes its unique key back unless another task has it.
local function reset_options(task)
  local timers = {
    [OPTION.QUEUE_TIMEOUT] = DUE.QUEUE_TIMEOUT .. task.id,
    [OPTION.TOTAL_TIMEOUT] = DUE.TOTAL_TIMEOUT .. task.id,
  }
  for letter, member in pairs(timers) do
    local limit_ms = option(task, letter)
    if limit_ms then redis.call('ZADD', KEYS[1] .. 'due', now + limit_ms, member) end
  end
  local unique = option(task, OPTION.UNIQUE)
  if unique and not option(task, OPTION.UNIQUE_FOR) then
    redis.call('SET', KEYS[1] .. 'unique:' .. unique, task.id, 'NX')
  end
end

-- Puts a task that had ended at the end of its ordered key, if it has one.
local function join_ordered_key(task)
  apply_declaration(task) -- it may get its limits only now
  if not option(task, OPTION.LIMITS) then return end
  get_limits().order().join_again(task)
end

local function requeue_task(task)
  local had_ended = has_ended(task)
  if task.state == STATE.SCHEDULED then
    redis.call('ZREM', KEYS[1] .. 'due', task.id)
    change_counter(task.queue, 'scheduled', -1)
    change_counter(task.queue, 'bytes', -task_bytes(task))
  else
    redis.call('ZREM', KEYS[1] .. 'dead', task.id)
    on_task_keys(task.id, 'PERSIST')
  end
  get_task_runs().revoke_end(task)
  task.state = STATE.READY
  task.version = task.version + 1
  task.since = now
  task.worker = '-'
  local KEPT_FLAGS = FLAG.FAILURE_HANDLED
    .. FLAG.SPAWNED_IN_FLOW
    .. FLAG.NEEDED_BY_OTHERS
    .. FLAG.NEEDS_OTHERS
    .. FLAG.HAS_REMOTE_KEYS
    .. FLAG.HAS_CHECKPOINT
    .. FLAG.HAS_JOURNAL
    .. FLAG.HAS_CHILDREN
    .. FLAG.HAS_PENDING_PARENTS
    .. FLAG.RUNS_AS_FALLBACK
    .. FLAG.END_PROPAGATED
    .. FLAG.RETRY_PROPAGATES
    .. FLAG.REPORTED_SPENDING
    .. FLAG.HAS_BUDGET
    .. FLAG.HAS_OUTPUT
    .. FLAG.BEGUN_BY_WORKER
    .. FLAG.HAS_PLACE
  remove_flag(task, '[^' .. KEPT_FLAGS .. ']')
  if not option(task, OPTION.FLOW) then
    local edges_done =
      string.match(redis.call('HGET', KEYS[1] .. 'edge-progress', task.id) or '', '^%d+')
    if edges_done then
      redis.call('LTRIM', KEYS[1] .. 'children:' .. task.id, edges_done, -1)
      redis.call('HDEL', KEYS[1] .. 'edge-progress', task.id)
      redis.call('ZREM', KEYS[1] .. 'due', DUE.NEXT_EDGES .. task.id)
    end
    -- the edges that were fired are gone, and all others are for its next end
    remove_flag(task, FLAG.END_PROPAGATED)
  end
  task.attempt = 0
  task.crashes = 0
  task.fence = '0'
  task.mailbox = '-'
  if had_ended then join_ordered_key(task) end
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
  if task.options ~= '' then reset_options(task) end
  redis.pcall('SADD', KEYS[1] .. 'queues', task.queue) -- it may have been removed as unused
  make_ready(task, false, has_flag(task, FLAG.HAS_PLACE) and get_limits().order().hold_back)
  add_event(task.id, 'requeued', task)
end

-- Returns whether the flow of a requeued node goes on at once.
local function continue_flow(flow, task)
  local key = KEYS[1] .. 'flow:' .. flow
  local state = redis.pcall('HGET', key, 'state')
  if state ~= 'failed' and state ~= 'running' and state ~= 'retrying' then return false end
  redis.call('HSET', key, 'requeued', task.queue)
  if state == 'failed' then get_flows().retry(flow).begin_partial() end
  return state == 'failed'
end

-- Returns the flow that has been told of a requeued task's end, and has to go on with it.
local function flow_to_continue(task)
  if option(task, OPTION.CALLBACK) then return nil end
  return has_flag(task, FLAG.END_PROPAGATED) and option(task, OPTION.FLOW)
end
