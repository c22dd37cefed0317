--[[
tasks/requeue_tasks: makes tasks ready again that have ended, or wait for a retry.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  from      states that may be requeued, as letters of STATE: scheduled or ended
ARGV[2...] ids     at most 500

Returns  {result, ...}  per id: "ok", "missing", "foreign" (its record was not written by coordq),
                        or the letter of the state that does not allow it; "ok <flow>" for a node
                        whose flow does not go on by it at once

A requeued task starts over: its attempts and crashes are 0, and its timeouts start again. Its
version grows, and its old fences are refused. Unless it has succeeded, it keeps its steps and its
checkpoint, and repeats waits that failed. Tasks that waited for it were told of its first end, and
are not told of the next unless they wait again. Outside a flow, those that
flows/lib/propagate_completion had not reached yet wait for the next end. A node without a handler
cannot be requeued.

A flow that has failed goes on with a requeued node, by a partial retry (flows/lib/retry_flow). A
flow that still runs does so in place of failing: its field requeued has the node's queue. A
callback runs by itself.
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

local function requeue(task)
  if task.state == STATE.SCHEDULED then
    redis.call('ZREM', KEYS[1] .. 'due', task.id)
    change_counter(task.queue, 'scheduled', -1)
    change_counter(task.queue, 'bytes', -task_bytes(task))
  else
    redis.call('ZREM', KEYS[1] .. 'dead', task.id)
    on_task_keys(task.id, 'PERSIST')
  end
  if task.state == STATE.SUCCEEDED then
    redis.call('UNLINK', KEYS[1] .. 'steps:' .. task.id, KEYS[1] .. 'spawned:' .. task.id)
  end
  if has_checkpoint(task) then clear_failed_waits(task) end
  task.state = STATE.READY
  task.version = task.version + 1
  task.since = now
  task.worker = '-'
  local KEPT_FLAGS = FLAG.FAILURE_HANDLED
    .. FLAG.SPAWNED_IN_FLOW
    .. FLAG.NEEDED_BY_OTHERS
    .. FLAG.NEEDS_OTHERS
    .. FLAG.HAS_CHECKPOINT
    .. FLAG.HAS_STEPS
    .. FLAG.HAS_CHILDREN
    .. FLAG.HAS_PENDING_PARENTS
    .. FLAG.RUNS_AS_FALLBACK
    .. FLAG.END_PROPAGATED
    .. FLAG.RETRY_PROPAGATES
    .. FLAG.REPORTED_SPENDING
    .. FLAG.HAS_BUDGET
    .. FLAG.HAS_OUTPUT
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
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
  if task.options ~= '' then reset_options(task) end
  redis.pcall('SADD', KEYS[1] .. 'queues', task.queue) -- it may have been removed as unused
  make_ready(task)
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

local continued = {} -- flow -> whether it goes on at once

-- Requeues a task if that is allowed, and returns its result.
local function try_requeue(id)
  local task = load_record(id)
  if not task then
    return redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 and 'foreign' or 'missing'
  end
  if has_flag(task, FLAG.RELEASED_NEEDS) then return 'missing' end -- only its outcome is left
  local is_wanted = string.find(ARG.from, task.state, 1, true)
  local is_possible = string.find(STATE.SCHEDULED .. STATES.ENDED, task.state, 1, true)
  if not is_wanted or not is_possible or option(task, OPTION.WAITS_FOR) then return task.state end
  requeue(task)
  local flow = has_flag(task, FLAG.END_PROPAGATED) and option(task, OPTION.FLOW)
  if not flow or option(task, OPTION.CALLBACK) then return 'ok' end
  if not continued[flow] then continued[flow] = continue_flow(flow, task) end
  if continued[flow] then return 'ok' end
  return 'ok ' .. flow
end

local results = {}
for at = ARG_INDEX.ids, #ARGV do
  results[#results + 1] = try_requeue(ARGV[at])
end
for flow in pairs(continued) do
  get_flows().continue_retry(flow)
end
flush_changes()
return results
