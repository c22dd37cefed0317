--[[
flow/retry: runs the tasks of a flow again that did not succeed, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  nonce     new for each retry, the same for all its calls
ARGV[3]  limit     how many tasks to look at, 1 to 1000

Returns  {"more"}    the call should be repeated
         {"done", n} the flow is running again; so many tasks have not ended
         {"state", state}  it has not ended, or has succeeded, or runs again by another retry: nothing was changed
         {"missing"}

The first pass makes every task that failed, was cancelled or was skipped wait again, as if it had never run, with all
its edges uncounted. The second pass propagates the end of each task that has ended. A failed task whose alternative
succeeded, or runs, stays as it is. Until the first pass is over no edge is fired: the flow is in the state retrying.
Tasks that were requeued one by one are running meanwhile and may end at any moment: flag y leaves the propagation of
their end to the second pass, so that it happens once. If a retry is interrupted, the next one continues it, whatever
its nonce.
]]
--- @include lib/clock
--- @include lib/record
--- @include lib/event
--- @include lib/queue
--- @include lib/ready_lists
--- @include lib/make_ready
--- @include lib/finalize_task
local flow, nonce, limit = ARGV[1], ARGV[2], tonumber(ARGV[3])
local key = KEYS[1] .. 'flow:' .. flow

local function persist_task(id)
  for _, name in ipairs({ 't:', 'p:', 'children:', 'pending-parents:', 'checkpoint:' }) do
    redis.call('PERSIST', KEYS[1] .. name .. id)
  end
end

-- Whether an alternative of the task succeeded, or was requeued and is running.
local function replaced(task)
  for _ = 1, 100 do
    local id = task.state == 'f' and option(task, 'k')
    task = id and load_record(id)
    if not task then return false end
    if task.state == 's' then return true end
    if string.find('dqrp', task.state, 1, true) then return string.find(task.flags, 'v', 1, true) ~= nil end
  end
  return false
end

-- Removes edges to tasks that were told of the end and must not be told again: those outside the flow, and suspended
-- ones.
local function remove_notified_edges(task)
  if not string.find(task.flags, 'z', 1, true) or not string.find(task.flags, 'm', 1, true) then return end
  if redis.call('HEXISTS', KEYS[1] .. 'edge-progress', task.id) == 1 then return end
  local children_key = KEYS[1] .. 'children:' .. task.id
  for _, edge in ipairs(redis.call('LRANGE', children_key, 0, -1)) do
    local child = string.sub(edge, 24, 24) ~= 'w' and load_record(string.sub(edge, 1, 22))
    if not child or option(child, 'f') ~= flow then redis.call('LREM', children_key, 0, edge) end
  end
end

local function reset_to_waiting(task)
  redis.call('ZREM', KEYS[1] .. 'dead', task.id)
  task.flags = string.gsub(task.flags, '[^smn]', '') .. 'zy'
  task.state, task.version, task.since, task.worker = 'w', task.version + 1, now, '-'
  task.attempt, task.crashes, task.fence, task.mailbox = 0, 0, '0', '-'
  if has_checkpoint(task) then clear_failed_waits(task) end
  task.text = string.sub(task.text, 1, args_end(task)) -- without the old outcome
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
  local pending_key = KEYS[1] .. 'pending-parents:' .. task.id
  if string.find(task.flags, 'n', 1, true) then
    redis.call('HDEL', pending_key, 'neutral', 'lost', 'skip', 'ignored', 'called')
    redis.call('HSET', pending_key, 'left', redis.call('HGET', pending_key, 'of'))
  end
  local total_ms = option(task, 'd')
  if total_ms then redis.call('ZADD', KEYS[1] .. 'due', string.format('%.0f', now + total_ms), 'y' .. task.id) end
  add_event(task.id, 'waiting', task)
end

local function clear_edge_progress(id)
  redis.call('HDEL', KEYS[1] .. 'edge-progress', id)
  redis.call('ZREM', KEYS[1] .. 'due', 'e' .. id)
end

-- First pass. A task without a successful alternative counts as unfinished until its end is propagated again.
local function reset(task)
  persist_task(task.id)
  remove_notified_edges(task)
  clear_edge_progress(task.id)
  if replaced(task) then
    redis.call('HINCRBY', key, 'failed', 1)
    redis.call('HINCRBY', key, 'handled', 1)
    return
  end
  redis.call('HINCRBY', key, 'left', 1)
  if string.find('fc', task.state, 1, true) then return reset_to_waiting(task) end
  add_flag(task, 'z')
  add_flag(task, 'y')
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
end

-- Second pass: propagates the end of tasks that have ended; the others will do so themselves.
local function propagate_again(task)
  if not string.find(task.flags, 'y', 1, true) then return end
  local ended = string.find('sfc', task.state, 1, true)
  local flags = string.gsub(task.flags, ended and 'y' or '[zy]', '')
  task.flags = flags == '' and '-' or flags
  persist_task(task.id)
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
  if ended then ended_tasks[#ended_tasks + 1] = task end
  -- the tasks that it did not wait for are waiting again by now
  if task.state == 's' and redis.call('HEXISTS', KEYS[1] .. 'pending-parents:' .. task.id, 'rivals') == 1 then
    redis.call('HDEL', KEYS[1] .. 'pending-parents:' .. task.id, 'called')
    redis.call('ZADD', KEYS[1] .. 'due', now, 'c' .. task.id)
  end
end

local function page(offset)
  local tasks, keys, ids = {}, {}, redis.call('LRANGE', key .. ':ids', offset, offset + limit - 1)
  local unreadable = 0
  for i, id in ipairs(ids) do keys[i] = KEYS[1] .. 't:' .. id end
  for i, text in ipairs(#ids > 0 and redis.call('MGET', unpack(keys)) or {}) do
    local task = text and parse_record(text)
    if task then
      task.id = ids[i]
      tasks[#tasks + 1] = task
    elseif text then
      unreadable = unreadable + 1
    end
  end
  return tasks, #ids, unreadable
end

local function begin_retry(name)
  for _, rest in ipairs({ '', ':ids', ':graph' }) do redis.call('PERSIST', key .. rest) end
  redis.call('PERSIST', KEYS[1] .. 'children:' .. flow)
  redis.call('HSET', key, 'state', 'retrying', 'retried', nonce, 'at', 0, 'left', 0, 'failed', 0, 'handled', 0,
    'cancelled', 0, 'skipped', 0, 'unhandled', 0)
  redis.call('HDEL', key, 'cancel', 'ended', 'firing')
  clear_edge_progress(flow)
  redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
  redis.call('ZADD', KEYS[1] .. 'flows:open', now, flow)
  add_event(flow, 'flow-retried', { version = 1, fence = '0', queue = '-', name = name })
end

local facts = redis.call('HMGET', key, 'state', 'retried', 'at', 'firing', 'name')
local state = facts[1]
if not state then return { 'missing' } end
if (state == 'failed' or state == 'cancelled') and facts[2] ~= nonce then
  begin_retry(facts[5] or '-')
  facts[3], facts[4] = '0', false
elseif not facts[3] then
  if facts[2] ~= nonce then return { 'state', state } end
  return { 'done', tonumber(redis.call('HGET', key, 'left') or 0) }
elseif facts[2] ~= nonce then
  redis.call('HSET', key, 'retried', nonce)
end
local at = tonumber(facts[3])
local tasks, read, unreadable = page(at)
if unreadable > 0 and not facts[4] then -- they cannot run again, so the flow cannot succeed
  redis.call('HINCRBY', key, 'failed', unreadable)
  redis.call('HINCRBY', key, 'unhandled', unreadable)
end
for _, task in ipairs(tasks) do
  if facts[4] then propagate_again(task) else reset(task) end
end
local is_last = at + read >= redis.call('LLEN', key .. ':ids')
if not is_last then
  redis.call('HSET', key, 'at', at + read)
elseif not facts[4] then
  redis.call('HSET', key, 'at', 0, 'firing', 1, 'state', 'running')
else
  redis.call('HDEL', key, 'at', 'firing')
end
if facts[4] and at == 0 then get_flows().start(flow) end
flush_changes()
if not is_last or not facts[4] then return { 'more' } end
local left = tonumber(redis.call('HGET', key, 'left') or 0)
if left == 0 then get_flows().end_flow(flow) end
write_events()
return { 'done', left }
