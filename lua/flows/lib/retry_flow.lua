--[[
flows/lib/retry_flow: runs tasks of a flow again, in two passes over its tasks, page by page.

The first pass makes every task that failed, was cancelled or was skipped wait again, as if it had never run, with all
its edges uncounted. The second pass propagates the end of each task that has ended. A failed task whose alternative
succeeded, or runs, stays as it is. Until the first pass is over no edge is fired: the flow is in the state retrying.
Tasks that were requeued one by one are running meanwhile and may end at any moment: flag y leaves the propagation of
their end to the second pass, so that it happens once.

A partial retry follows the requeue of a step. It leaves the other tasks that failed or were cancelled as they are, and
decides anew about those that never ran. No client drives it: the due member r<flow> does, while the field partial is
set. flows/lib/propagate_completion includes this.
]]
local function make_retry(flow, flows)
  local key, retry = KEYS[1] .. 'flow:' .. flow, {}

  local function persist_task(id)
    for _, name in ipairs({ 't:', 'children:', 'pending-parents:' }) do
      redis.call('PERSIST', KEYS[1] .. name .. id)
    end
    on_task_keys(id, 'PERSIST')
  end

  -- Whether an alternative of the task succeeded, or was requeued and is running.
  local function replaced(task)
    for _ = 1, 100 do
      local id = option(task, OPTION.FALLBACK)
      task = id and load_record(id)
      if not task then return false end
      if task.state == STATE.SUCCEEDED then return true end
      if string.find('dqrp', task.state, 1, true) then
        return has_flag(task, FLAG.RUNS_AS_FALLBACK)
      end
    end
    return false
  end

  -- Whether a task failed or was cancelled by itself, and so is left as it is by a partial retry.
  local function ended_by_itself(task)
    if
      not string.find('fc', task.state, 1, true)
      or has_any_flag(task, FLAG.SKIPPED .. FLAG.PARENT_FAILED)
    then
      return false
    end
    if task.state == STATE.CANCELLED and has_flag(task, FLAG.CANCELLED_WITH_PARENT) then -- it follows the task that spawned it
      local spawner =
        redis.pcall('ZRANGEBYSCORE', KEYS[1] .. 'needed-by:' .. task.id, 0, 0, 'LIMIT', 0, 1)[1]
      spawner = spawner and load_record(spawner)
      if spawner and not string.find('sfc', spawner.state, 1, true) then return false end
    end
    local first = option(task, OPTION.FALLBACK_FOR)
    first = first and load_record(first)
    return not first or first.state == STATE.FAILED
  end

  -- Removes edges to tasks that were told of the end and must not be told again: those outside the flow, and suspended
  -- ones. Flag a records that one of these has handled its failure; it is written here. Returns false when the budget is
  -- used up: the field edges_at of the flow says where to go on.
  local function remove_notified_edges(task)
    if not has_flag(task, FLAG.END_PROPAGATED) or not has_flag(task, FLAG.HAS_CHILDREN) then
      return true
    end
    local progress = redis.call('HGET', KEYS[1] .. 'edge-progress', task.id)
    local told = progress and tonumber(string.match(progress, '^(%d+) l')) -- later edges wait for its next end
    if progress and not told then return true end
    local EDGES_PER_WORK, children_key = 4, KEYS[1] .. 'children:' .. task.id
    local first = tonumber(
      string.match(redis.call('HGET', key, 'edges_at') or '', '^' .. task.id .. ' (%d+)$') or 0
    )
    local edges = redis.call(
      'LRANGE',
      children_key,
      first,
      first + EDGES_PER_WORK * math.max(1, math.ceil(work_left / WORK.PER_TRANSITION))
    )
    local was_awaited = false
    for i, edge in ipairs(edges) do
      local child = string.sub(edge, 24, 24) ~= 'w' and load_record(string.sub(edge, 1, 22))
      local is_kept = child and (option(child, OPTION.FLOW) == flow or told and first + i > told)
        or not child and get_waits().is_waiting_for(string.sub(edge, 1, 22), task.id)
      if not is_kept then redis.call('LSET', children_key, first + i - 1, get_waits().NO_EDGE) end
      was_awaited = was_awaited or string.sub(edge, 24, 24) == 'w'
    end
    spend_work(WORK.PER_TRANSITION * #edges / EDGES_PER_WORK)
    if was_awaited and task.state ~= STATE.SUCCEEDED then
      add_flag(task, FLAG.FAILURE_HANDLED)
      redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
    end
    if first + #edges < redis.call('LLEN', children_key) then
      redis.call('HSET', key, 'edges_at', task.id .. ' ' .. first + #edges)
      return false
    end
    redis.call('HDEL', key, 'edges_at')
    redis.call('LREM', children_key, 0, get_waits().NO_EDGE)
    return true
  end

  -- flags: to be added; the record must have one at least.
  local function reset_to_waiting(task, flags)
    redis.call('ZREM', KEYS[1] .. 'dead', task.id)
    task.flags = string.gsub(task.flags, '[^ajrdstmniwf]', '') .. flags
    redis.pcall('SADD', KEYS[1] .. 'queues', task.queue) -- it may have been removed as unused
    change_counter(task.queue, 'waiting', 1)
    task.state, task.version, task.since, task.worker = 'w', task.version + 1, now, '-'
    task.attempt, task.crashes, task.fence, task.mailbox = 0, 0, '0', '-'
    if has_checkpoint(task) then clear_failed_waits(task) end
    task.text = string.sub(task.text, 1, args_end(task)) -- without the old outcome
    redis.call('UNLINK', KEYS[1] .. 'o:' .. task.id)
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
    local pending_key = KEYS[1] .. 'pending-parents:' .. task.id
    if has_flag(task, FLAG.HAS_PENDING_PARENTS) then
      redis.call('HDEL', pending_key, 'neutral', 'lost', 'skip', 'ignored', 'called')
      redis.call('HSET', pending_key, 'left', redis.call('HGET', pending_key, 'of'))
    end
    local total_ms = option(task, OPTION.TOTAL_TIMEOUT)
    if total_ms then
      redis.call(
        'ZADD',
        KEYS[1] .. 'due',
        string.format('%.0f', now + total_ms),
        DUE.TOTAL_TIMEOUT .. task.id
      )
    end
    add_event(task.id, 'waiting', task)
  end

  local function clear_edge_progress(id)
    redis.call('HDEL', KEYS[1] .. 'edge-progress', id)
    redis.call('ZREM', KEYS[1] .. 'due', DUE.NEXT_EDGES .. id)
  end

  -- A callback starts anew at each end of its flow, and what it spawns and publishes then is no repetition.
  function retry.reset_callback(task, flags)
    redis.call('UNLINK', KEYS[1] .. 'checkpoint:' .. task.id, KEYS[1] .. 'steps:' .. task.id)
    save_checkpoint(task, 'round', task.version)
    reset_to_waiting(task, flags)
  end

  -- First pass. A task without a successful alternative counts as unfinished until its end is propagated again.
  local function reset(task, is_partial)
    local callback = option(task, OPTION.CALLBACK)
    local stays = is_partial and not callback and ended_by_itself(task)
    persist_task(task.id)
    clear_edge_progress(task.id)
    local other = stays
      and option(task, OPTION.FALLBACK)
      and load_record(option(task, OPTION.FALLBACK))
    if replaced(task) or other and has_flag(other, FLAG.RUNS_AS_FALLBACK) then
      redis.call('HINCRBY', key, 'failed', 1)
      redis.call('HINCRBY', key, 'handled', 1)
      return
    end
    redis.call('HINCRBY', key, 'left', 1)
    if callback and callback ~= 'x' then
      if string.find('sfc', task.state, 1, true) then return retry.reset_callback(task, 'zy') end
      if task.state ~= STATE.WAITING then add_flag(task, FLAG.RUNS_AS_FALLBACK) end
    elseif string.find('fc', task.state, 1, true) and not stays and not callback then
      return reset_to_waiting(task, 'zy')
    end
    add_flag(task, FLAG.END_PROPAGATED)
    add_flag(task, FLAG.RETRY_PROPAGATES)
    task.flags = string.gsub(task.flags, 'b', '')
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
  end

  -- Second pass: propagates the end of tasks that have ended; the others will do so themselves.
  local function propagate_again(task)
    if not has_flag(task, FLAG.RETRY_PROPAGATES) then return end
    local ended = string.find('sfc', task.state, 1, true)
    remove_flag(task, ended and 'y' or '[zy]')
    persist_task(task.id)
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
    task.waits_again = task.state == STATE.WAITING
    if ended then ended_tasks[#ended_tasks + 1] = task end
    -- the tasks that it did not wait for are waiting again by now
    if
      task.state == STATE.SUCCEEDED
      and redis.call('HEXISTS', KEYS[1] .. 'pending-parents:' .. task.id, 'rivals') == 1
    then
      redis.call('HDEL', KEYS[1] .. 'pending-parents:' .. task.id, 'called')
      redis.call('ZADD', KEYS[1] .. 'due', now, DUE.CANCEL_PARENTS .. task.id)
    end
  end

  -- No pass visits the parents of a task that are outside the flow. The field outside has "<parent><edge>" for each.
  local function wait_again_outside(id)
    local edges = redis.call('HGET', KEYS[1] .. 'pending-parents:' .. id, 'outside')
    for word in string.gmatch(edges or '', '%S+') do
      local parent_id, edge = string.sub(word, 1, 22), string.sub(word, 23)
      local parent = load_record(parent_id)
      if is_on_other_shard(parent_id) then
        get_waits().add_remote(parent_id, edge)
      elseif parent and not string.find('sfc', parent.state, 1, true) then
        get_waits().remove_edge(parent_id, edge)
        get_waits().add_child(parent, edge)
      else
        flows.fire_remote(parent_id, parent and flows.ending_of(parent) or 'c', edge)
      end
    end
  end

  -- Runs a pass over a page. Returns the tasks that it is done with, and how many ids that were.
  local function run_pass(offset, limit, firing, is_partial)
    local tasks, ids = {}, redis.call('LRANGE', key .. ':ids', offset, offset + limit - 1)
    for i, id in ipairs(ids) do
      local task = load_record(id)
      if task and not firing and not remove_notified_edges(task) then return tasks, i - 1 end
      if task then
        if firing then
          propagate_again(task)
        else
          reset(task, is_partial)
        end
        tasks[#tasks + 1] = task
      elseif not firing and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then
        -- it is unreadable and cannot run again, so the flow cannot succeed
        redis.call('HINCRBY', key, 'failed', 1)
        redis.call('HINCRBY', key, 'unhandled', 1)
      end
    end
    return tasks, #ids
  end

  function retry.begin(nonce)
    local name = redis.call('HGET', key, 'name') or '-'
    for _, rest in ipairs({ '', ':ids', ':graph' }) do
      redis.call('PERSIST', key .. rest)
    end
    redis.call('PERSIST', KEYS[1] .. 'children:' .. flow)
    redis.call(
      'HSET',
      key,
      'state',
      'retrying',
      'retried',
      nonce,
      'at',
      0,
      'left',
      0,
      'failed',
      0,
      'handled',
      0,
      'cancelled',
      0,
      'skipped',
      0,
      'unhandled',
      0
    )
    redis.call(
      'HDEL',
      key,
      'cancel',
      'ended',
      'firing',
      'outcome',
      'requeued',
      'partial',
      'edges_at',
      'undecided'
    )
    redis.call('ZREM', KEYS[1] .. 'due', DUE.FLOW_RETRY .. flow)
    clear_edge_progress(flow)
    redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
    redis.call('ZADD', KEYS[1] .. 'flows:open', now, flow)
    add_event(flow, 'flow-retried', { version = 1, fence = '0', queue = '-', name = name })
  end

  function retry.begin_partial()
    local queue = redis.call('HGET', key, 'requeued')
    retry.begin(string.format('%.0f', now_us))
    redis.call('HSET', key, 'partial', 1)
    redis.call('ZADD', KEYS[1] .. 'due', now, DUE.FLOW_RETRY .. flow)
    add_markers(queue, '*', 1)
  end

  -- Looks at the next tasks. Returns whether the retry needs more calls, and how many it has looked at.
  function retry.next_page(limit)
    local at, firing, is_partial = unpack(redis.call('HMGET', key, 'at', 'firing', 'partial'))
    at = tonumber(at or 0) or 0
    local tasks, read = run_pass(at, limit, firing, is_partial)
    if firing and at == 0 then
      flows.start(flow)
    else
      flows.propagate()
    end
    for _, task in ipairs(firing and tasks or {}) do
      if task.waits_again then wait_again_outside(task.id) end
    end
    if at + read < redis.call('LLEN', key .. ':ids') then
      redis.call('HSET', key, 'at', at + read)
    elseif not firing then
      redis.call('HSET', key, 'at', 0, 'firing', 1, 'state', 'running')
    else
      redis.call('HDEL', key, 'at', 'firing', 'partial')
      redis.call('ZREM', KEYS[1] .. 'due', DUE.FLOW_RETRY .. flow)
      flows.end_flow(flow)
      return false, read
    end
    return true, read
  end

  return retry
end
