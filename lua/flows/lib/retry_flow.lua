--[[
flows/lib/retry_flow: retries a flow's unsuccessful tasks.

A retry makes two passes over all of the flow's tasks. Each pass may take several script calls.

The first pass resets each failed, cancelled or skipped task, so that it waits for all its parents
again. A failed task is left alone if its fallback has succeeded or is running. During this pass,
the flow's state is `retrying`, and no outcome is passed on to children.

The second pass takes each task that is still ended, and passes its outcome on to its children
again. This starts the tasks that were reset.

A task that was requeued individually may end at any moment during a retry. FLAG.RETRY_PROPAGATES
leaves its outcome to the second pass, so that it is passed on only once.

Requeuing a single task of a failed flow causes a *partial* retry. It resets the tasks that were
skipped or cancelled because of another task. Tasks that failed or were cancelled directly are left
alone. The timer DUE.FLOW_RETRY advances a partial retry, since no client does.

flows/lib/flow_counters lists the fields in which a retry stores its progress.
]]
--- @import now, now_text, now_us from lib/clock
--- @import add_event from lib/event
--- @import spend_work, work_left from lib/work
--- @import ending_of from flows/lib/edge_rules
--- @import flows/lib/propagate_completion as flows
--- @import history/lib/runs as task_runs
--- @import rejoin_job from jobs/lib/members
--- @import note_requeue, restart_journal from journal/lib/requeue
--- @import is_on_other_shard from shards/lib/outbox
--- @import add_remote from shards/lib/remote_waits
--- @import tasks/lib/dead_letters as dead_letters
--- @import add_ended_task from tasks/lib/finalize_task
--- @import task_bytes from tasks/lib/make_ready
--- @import change_counter from tasks/lib/queue
--- @import add_markers from tasks/lib/ready_lists
--- @import add_flag, args_end, enter_state, has_any_flag, has_ended from tasks/lib/record
--- @import has_flag, load_record, option, remove_flag, save_record from tasks/lib/record
--- @import NO_EDGE, remove_edge from tasks/lib/remove_edge
--- @import tasks/lib/suspend as waits
--- @import on_task_keys from tasks/lib/task_keys

-- Returns an object with the functions that retry `flow`.
local function new_retry(flow)
  local key = KEYS[1] .. 'flow:' .. flow
  local retry = {}

  local function is_unsuccessful(task)
    return task.state == STATE.FAILED or task.state == STATE.CANCELLED
  end

  local function persist_node(id)
    for _, name in ipairs({ 't:', 'children:', 'pending-parents:' }) do
      redis.call('PERSIST', KEYS[1] .. name .. id)
    end
    on_task_keys(id, 'PERSIST')
  end

  -- Whether a fallback of the task succeeded, or was requeued and is running.
  local function is_replaced(task)
    for _ = 1, 100 do
      local id = option(task, OPTION.FALLBACK)
      task = id and load_record(id)
      if not task then return false end
      if task.state == STATE.SUCCEEDED then return true end
      if task.state ~= STATE.WAITING and not has_ended(task) then
        return has_flag(task, FLAG.RUNS_AS_FALLBACK)
      end
    end
    return false
  end

  -- Returns whether a task failed or was cancelled directly, and not as a consequence of another
  -- task's outcome. Requeuing another task of the flow does not reset such a task.
  local function ended_by_itself(task)
    if not is_unsuccessful(task) or has_any_flag(task, FLAG.SKIPPED .. FLAG.PARENT_FAILED) then
      return false
    end
    if task.state == STATE.CANCELLED and has_flag(task, FLAG.CANCELLED_WITH_PARENT) then
      -- This task was cancelled along with the task that spawned it. If the spawning task is
      -- running again, the spawned task must be reset too.
      local spawner =
        redis.pcall('ZRANGEBYSCORE', KEYS[1] .. 'needed-by:' .. task.id, 0, 0, 'LIMIT', 0, 1)[1]
      spawner = spawner and load_record(spawner)
      if spawner and not has_ended(spawner) then return false end
    end
    local first = option(task, OPTION.FALLBACK_FOR)
    first = first and load_record(first)
    return not first or first.state == STATE.FAILED
  end

  local function keeps_its_end(task, is_partial)
    if has_any_flag(task, FLAG.DROPPED .. FLAG.ARGUMENTS_DELETED) then return true end
    return is_partial and not option(task, OPTION.CALLBACK) and ended_by_itself(task)
  end

  -- Returns whether a retry keeps an edge. It drops edges to children that were already notified
  -- and must not be notified twice: tasks outside the flow, and handlers that no longer wait.
  local function keeps_edge(task, child_id, is_wait, was_fired)
    local child = not is_wait and load_record(child_id)
    if not child then return waits.is_waiting_for(child_id, task.id) end
    return option(child, OPTION.FLOW) == flow or not was_fired
  end

  -- Processes one page of a task's edges, and overwrites those that keeps_edge rejects with a
  -- placeholder. Removing them now would shift the indexes of the other edges. `fired` is the
  -- number of edges whose children were already notified. Returns the next page's offset.
  local function blank_notified_edges(task, first, fired)
    local EDGES_PER_TRANSITION = 4
    local POLICY_AT = LENGTH.ID + 2
    local children_key = KEYS[1] .. 'children:' .. task.id
    local transitions = math.max(1, math.ceil(work_left() / WORK.PER_TRANSITION))
    local edges =
      redis.call('LRANGE', children_key, first, first + EDGES_PER_TRANSITION * transitions)
    local was_awaited = false
    for i, edge in ipairs(edges) do
      local is_wait = string.sub(edge, POLICY_AT, POLICY_AT) == EDGE_POLICY.RESUME
      if not keeps_edge(task, string.sub(edge, 1, LENGTH.ID), is_wait, first + i <= fired) then
        redis.call('LSET', children_key, first + i - 1, NO_EDGE)
      end
      was_awaited = was_awaited or is_wait
    end
    spend_work(WORK.PER_TRANSITION * #edges / EDGES_PER_TRANSITION)
    -- Mark the task's failure as handled, because a handler waited for the task. The only other
    -- record of that wait was the handler's edge, which may have just been removed.
    if was_awaited and task.state ~= STATE.SUCCEEDED then
      add_flag(task, FLAG.FAILURE_HANDLED)
      save_record(task)
    end
    return first + #edges
  end

  -- Removes a task's edges to the children that must not be notified again (see keeps_edge).
  -- Returns false if another call is needed, which continues at the offset in the flow's edges_at
  -- field.
  local function remove_notified_edges(task)
    if not has_flag(task, FLAG.END_PROPAGATED) or not has_flag(task, FLAG.HAS_CHILDREN) then
      return true
    end
    local fired = math.huge
    local progress = redis.call('HGET', KEYS[1] .. 'edge-progress', task.id)
    if progress then
      fired = tonumber(string.match(progress, '^(%d+) ' .. EDGE_PROGRESS.LATE))
      if not fired then return true end
    end
    local children_key = KEYS[1] .. 'children:' .. task.id
    local edges_at = redis.call('HGET', key, 'edges_at') or ''
    local first = tonumber(string.match(edges_at, '^' .. task.id .. ' (%d+)$') or 0)
    local next_first = blank_notified_edges(task, first, fired)
    if next_first < redis.call('LLEN', children_key) then
      redis.call('HSET', key, 'edges_at', task.id .. ' ' .. next_first)
      return false
    end
    redis.call('HDEL', key, 'edges_at')
    redis.call('LREM', children_key, 0, NO_EDGE)
    return true
  end

  -- Resets a task to waiting, as if it had never run, and adds `flags`. The caller must ensure that
  -- at least one flag remains, because a record's flags field cannot be empty.
  local function reset_to_waiting(task, flags)
    dead_letters.unlist(task.id)
    local KEPT = FLAG.FAILURE_HANDLED
      .. FLAG.SPAWNED_IN_FLOW
      .. FLAG.NEEDED_BY_OTHERS
      .. FLAG.NEEDS_OTHERS
      .. FLAG.HAS_CHECKPOINT
      .. FLAG.HAS_JOURNAL
      .. FLAG.HAS_CHILDREN
      .. FLAG.HAS_PENDING_PARENTS
      .. FLAG.REPORTED_SPENDING
      .. FLAG.HAS_BUDGET
      .. FLAG.HAS_OUTPUT
      .. FLAG.BEGUN_BY_WORKER
    task.flags = string.gsub(task.flags, '[^' .. KEPT .. ']', '') .. flags
    -- Register the queue again, since it may have been removed from this set while it was unused.
    redis.pcall('SADD', KEYS[1] .. 'queues', task.queue)
    change_counter(task.queue, 'waiting', 1)
    change_counter(task.queue, 'waiting_bytes', task_bytes(task))
    task_runs.revoke_end(task)
    rejoin_job(task)
    enter_state(task, STATE.WAITING)
    task.worker = '-'
    task.attempt = 0
    task.crashes = 0
    task.fence = '0'
    task.reply_to = '-'
    note_requeue(task)
    task.text = string.sub(task.text, 1, args_end(task)) -- Remove the old outcome from the record.
    redis.call('UNLINK', KEYS[1] .. 'o:' .. task.id)
    save_record(task)
    local pending_key = KEYS[1] .. 'pending-parents:' .. task.id
    if has_flag(task, FLAG.HAS_PENDING_PARENTS) then
      redis.call('HDEL', pending_key, 'neutral', 'lost', 'skip', 'ignored', 'called')
      redis.call('HSET', pending_key, 'left', redis.call('HGET', pending_key, 'of'))
    end
    local total_ms = option(task, OPTION.TOTAL_TIMEOUT)
    if total_ms then
      local deadline = string.format('%d', now + total_ms)
      redis.call('ZADD', KEYS[1] .. 'due', deadline, DUE.TOTAL_TIMEOUT .. task.id)
    end
    add_event(task.id, 'waiting', task)
  end

  local function clear_edge_progress(id)
    redis.call('HDEL', KEYS[1] .. 'edge-progress', id)
    redis.call('ZREM', KEYS[1] .. 'due', DUE.NEXT_EDGES .. id)
  end

  -- Resets a callback and gives it a new journal. A callback runs each time its flow ends. With the
  -- old journal, the tasks and messages that it creates would be dropped as duplicates of those
  -- from the previous time.
  function retry.reset_callback(task, flags)
    redis.call('UNLINK', KEYS[1] .. 'checkpoint:' .. task.id)
    remove_flag(task, FLAG.HAS_CHECKPOINT)
    restart_journal(task)
    reset_to_waiting(task, flags)
  end

  -- Applies the retry's first pass to a task, resetting the task if it has to run again. Also adds
  -- the task to the flow's count of unfinished tasks, unless a fallback has replaced it. If the
  -- task stays ended, the second pass subtracts it again.
  local function reset(task, is_partial)
    local callback = option(task, OPTION.CALLBACK)
    local stays = keeps_its_end(task, is_partial)
    persist_node(task.id)
    clear_edge_progress(task.id)
    local fallback_id = stays and option(task, OPTION.FALLBACK)
    local fallback = fallback_id and load_record(fallback_id)
    if is_replaced(task) or fallback and has_flag(fallback, FLAG.RUNS_AS_FALLBACK) then
      redis.call('HINCRBY', key, 'failed', 1)
      redis.call('HINCRBY', key, 'handled', 1)
      return
    end
    redis.call('HINCRBY', key, 'left', 1)
    if callback and callback ~= CALLBACK.SPAWNED then
      if has_ended(task) then
        return retry.reset_callback(task, FLAG.END_PROPAGATED .. FLAG.RETRY_PROPAGATES)
      end
      if task.state ~= STATE.WAITING then add_flag(task, FLAG.RUNS_AS_FALLBACK) end
    elseif is_unsuccessful(task) and not stays and not callback then
      return reset_to_waiting(task, FLAG.END_PROPAGATED .. FLAG.RETRY_PROPAGATES)
    end
    add_flag(task, FLAG.END_PROPAGATED)
    add_flag(task, FLAG.RETRY_PROPAGATES)
    remove_flag(task, FLAG.FAILURE_UNHANDLED)
    save_record(task)
  end

  -- Applies the retry's second pass to a task. If the task has ended, its outcome is passed to its
  -- children again. An unfinished task passes on its outcome as usual when it ends.
  local function propagate_again(task)
    if not has_flag(task, FLAG.RETRY_PROPAGATES) then return end
    local ended = has_ended(task)
    remove_flag(task, FLAG.RETRY_PROPAGATES)
    if not ended then remove_flag(task, FLAG.END_PROPAGATED) end
    persist_node(task.id)
    save_record(task)
    task.waits_again = task.state == STATE.WAITING
    if ended then add_ended_task(task) end
    -- With cancel_losers, this task cancelled its remaining parents when it started. The retry has
    -- reset those parents, so cancel them again.
    local pending_key = KEYS[1] .. 'pending-parents:' .. task.id
    if task.state == STATE.SUCCEEDED and redis.call('HEXISTS', pending_key, 'rivals') == 1 then
      redis.call('HDEL', pending_key, 'called')
      redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.CANCEL_PARENTS .. task.id)
    end
  end

  -- Makes a reset task wait again for its parents outside the flow. A retry only passes on the
  -- outcomes of the flow's own tasks, so these parents need separate handling. The field `outside`
  -- holds "<parent><edge>" for each of them.
  local function wait_again_outside(id)
    local edges = redis.call('HGET', KEYS[1] .. 'pending-parents:' .. id, 'outside')
    for word in string.gmatch(edges or '', '%S+') do
      local parent_id = string.sub(word, 1, LENGTH.ID)
      local edge = string.sub(word, LENGTH.ID + 1)
      local parent = load_record(parent_id)
      if is_on_other_shard(parent_id) then
        add_remote(parent_id, edge)
      elseif parent and not has_ended(parent) then
        remove_edge(parent_id, edge)
        waits.add_child(parent, edge)
      else
        flows.fire_remote(parent_id, parent and ending_of(parent) or ENDING.CANCELLED, edge)
      end
    end
  end

  -- Applies the retry's first or second pass to one page of the flow's tasks. Returns the processed
  -- tasks, and how far to advance `offset`.
  local function run_pass(offset, limit, is_second_pass, is_partial)
    local tasks = {}
    local ids = redis.call('LRANGE', key .. ':ids', offset, offset + limit - 1)
    for i, id in ipairs(ids) do
      local task = load_record(id)
      if task then
        if is_second_pass then
          propagate_again(task)
        else
          if not remove_notified_edges(task) then return tasks, i - 1 end
          reset(task, is_partial)
        end
        tasks[#tasks + 1] = task
      elseif not is_second_pass and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then
        -- The task's record is unreadable, so the task cannot run and the flow cannot succeed.
        redis.call('HINCRBY', key, 'failed', 1)
        redis.call('HINCRBY', key, 'unhandled', 1)
      end
    end
    return tasks, #ids
  end

  function retry.begin(nonce)
    for _, rest in ipairs({ '', ':ids', ':graph' }) do
      redis.call('PERSIST', key .. rest)
    end
    redis.call('PERSIST', KEYS[1] .. 'children:' .. flow)
    -- stylua: ignore
    redis.call(
      'HSET', key,
      'state', 'retrying',
      'retried', nonce,
      'at', 0,
      'left', 0,
      'failed', 0,
      'handled', 0,
      'cancelled', 0,
      'skipped', 0,
      'unhandled', 0
    )
    -- stylua: ignore
    redis.call(
      'HDEL', key, 'cancel', 'ended', 'firing', 'outcome', 'requeued', 'partial', 'edges_at',
      'undecided', 'kept', 'searched'
    )
    redis.call('ZREM', KEYS[1] .. 'due', DUE.FLOW_RETRY .. flow)
    clear_edge_progress(flow)
    redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
    redis.call('ZADD', KEYS[1] .. 'flows:open', now_text, flow)
    flows.add_flow_event(flow, 'flow-retried', redis.call('HGET', key, 'name'))
  end

  function retry.begin_partial()
    local queue = redis.call('HGET', key, 'requeued')
    retry.begin(string.format('%.0f', now_us))
    redis.call('HSET', key, 'partial', 1)
    redis.call('ZADD', KEYS[1] .. 'due', now_text, DUE.FLOW_RETRY .. flow)
    add_markers(queue, '*', 1)
  end

  -- Processes the next page of tasks. Returns whether more calls are needed, and the number of
  -- tasks processed.
  function retry.next_page(limit)
    local at, is_second_pass, is_partial =
      unpack(redis.call('HMGET', key, 'at', 'firing', 'partial'))
    at = tonumber(at or 0) or 0
    local tasks, read = run_pass(at, limit, is_second_pass, is_partial)
    if is_second_pass and at == 0 then
      flows.start(flow)
    else
      flows.propagate()
    end
    for _, task in ipairs(is_second_pass and tasks or {}) do
      if task.waits_again then wait_again_outside(task.id) end
    end
    if at + read < redis.call('LLEN', key .. ':ids') then
      redis.call('HSET', key, 'at', at + read)
    elseif not is_second_pass then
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

return { new_retry = new_retry }
