--[[
tasks/requeue_tasks: makes tasks ready again that have ended, or wait for a retry.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  from      states that may be requeued, of d, s, f and c
ARGV[2...]         ids, at most 500

Returns  {result, ...}  per id: "ok", "missing", "foreign" (its record was not written by coordq), or
                        the letter of the state that does not allow it; "ok <flow>" for a step whose flow
                        does not go on by it at once

A requeued task starts over: its attempts and crashes are 0, and its timeouts start again. Its version grows, and its
old fences are refused. Unless it has succeeded, it keeps its steps and its checkpoint, and repeats waits that failed.
Tasks that waited for it were told of its first end, and are not told of the next unless they wait again.
Outside a flow, those that flows/lib/propagate_completion had not reached yet wait for the next end.
A step without a handler cannot be requeued.

A flow that has failed goes on with a requeued step, by a partial retry (flows/lib/retry_flow). A flow that still runs does
so in place of failing: its field requeued has the step's queue. A callback runs by itself.
]]
--- @include tasks/lib/finalize_task
-- Starts its timeouts again, and takes its unique key back unless another task has it.
local function reset_options(task)
  for letter, member in pairs({ x = 'x' .. task.id, d = 'y' .. task.id }) do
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
  task.state, task.version, task.since, task.worker = 'q', task.version + 1, now, '-'
  local flags = string.gsub(task.flags, '[^ajrdstmnvzyiwf]', '')
  if not option(task, OPTION.FLOW) then
    local edges_done =
      string.match(redis.call('HGET', KEYS[1] .. 'edge-progress', task.id) or '', '^%d+')
    if edges_done then
      redis.call('LTRIM', KEYS[1] .. 'children:' .. task.id, edges_done, -1)
      redis.call('HDEL', KEYS[1] .. 'edge-progress', task.id)
      redis.call('ZREM', KEYS[1] .. 'due', DUE.NEXT_EDGES .. task.id)
    end
    flags = string.gsub(flags, 'z', '') -- the edges that were fired are gone, and all others are for its next end
  end
  task.attempt, task.crashes, task.fence, task.mailbox = 0, 0, '0', '-'
  task.flags = flags == '' and '-' or flags
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
  if task.options ~= '' then reset_options(task) end
  redis.pcall('SADD', KEYS[1] .. 'queues', task.queue) -- it may have been removed as unused
  make_ready(task)
  add_event(task.id, 'requeued', task)
end

-- Returns whether the flow of a requeued step goes on at once.
local function continue_flow(flow, task)
  local key = KEYS[1] .. 'flow:' .. flow
  local state = redis.pcall('HGET', key, 'state')
  if state ~= 'failed' and state ~= 'running' and state ~= 'retrying' then return false end
  redis.call('HSET', key, 'requeued', task.queue)
  if state == 'failed' then get_flows().retry(flow).begin_partial() end
  return state == 'failed'
end

local results, continued = {}, {}
for i = 2, #ARGV do
  local task = load_record(ARGV[i])
  if not task then
    results[i - 1] = redis.call('EXISTS', KEYS[1] .. 't:' .. ARGV[i]) == 1 and 'foreign'
      or 'missing'
  elseif has_flag(task, FLAG.RELEASED_NEEDS) then -- only its outcome is left, see tasks/lib/retention
    results[i - 1] = 'missing'
  elseif
    not (string.find(ARG.from, task.state, 1, true) and string.find('dsfc', task.state, 1, true))
    or option(task, OPTION.WAITS_FOR)
  then
    results[i - 1] = task.state
  else
    requeue(task)
    local flow = has_flag(task, FLAG.END_PROPAGATED) and option(task, OPTION.FLOW)
    if option(task, OPTION.CALLBACK) then flow = nil end
    if flow and not continued[flow] then continued[flow] = continue_flow(flow, task) end
    results[i - 1] = flow and not continued[flow] and 'ok ' .. flow or 'ok'
  end
end
for flow in pairs(continued) do
  get_flows().continue_retry(flow)
end
flush_changes()
return results
