--[[
flows/lib/resolve_edges: fires edges, and starts, skips or cancels the tasks that wait; see flows/lib/propagate_completion.

A parent is a table: id, ended (flows/lib/edge_rules), flow ("" for none), failed, outcome (the result as JSON, nil for
none); is_handled and is_passed_on say afterwards whether its failure was handled, or passed on. Released tasks are
written together by write_released(). flows/lib/propagate_completion includes this, and makes it on first use.
]]
-- count_for_flow(flow, field, by): changes a counter of a flow.
local function make_edge_resolver(count_for_flow)
  --- @include flows/lib/edge_rules
  --- @include flows/lib/condition
  local entry_stamp = encode_ms(now)
  local records, pushed, due, delayed_queues = {}, {}, {}, {}
  local resolver = { ending_of = ending_of }

  -- A large result is not read again for later edges: parent.verdicts has "\n<condition>\t<+ or ->" of the last ones,
  -- beginning with those that the worker has evaluated.
  local function holds_for(tree, parent)
    local VERDICTS_BYTES, verdicts, entry = 48 * 1024, parent.verdicts or '', '\n' .. tree .. '\t'
    local _, at = string.find(verdicts, entry, 1, true)
    if at then return string.sub(verdicts, at + 1, at + 1) == '+' end
    if string.sub(parent.outcome or '', 1, 1) == '@' then -- see tasks/lib/outcome
      parent.outcome = redis.call('MGET', KEYS[1] .. 'o:' .. parent.id)[1] or nil
    end
    local holds = condition_holds(tree, parent.outcome)
    parent.verdicts = string.sub(verdicts .. entry .. (holds and '+' or '-'), -VERDICTS_BYTES)
    return holds
  end

  -- The verdict on a large result stays with the child: when the flow is retried, no worker evaluates it again.
  local function edge_holds(child, n, parent)
    local KEPT_FROM, key, field =
      16 * 1024, KEYS[1] .. 'pending-parents:' .. child, 'v' .. n .. ':' .. parent.id
    local tree, kept = unpack(redis.call('HMGET', key, 'c' .. n, field))
    if not tree then return true end
    if kept then return kept == '+' end
    local outcome = parent.outcome or ''
    local size = tonumber(string.match(outcome, '^@(%d+)') or #outcome)
    local holds = holds_for(tree, parent)
    if size > KEPT_FROM then redis.call('HSET', key, field, holds and '+' or '-') end
    return holds
  end

  -- Also evaluates the edge's condition, so that the caller sees its cost before it takes the next edge.
  function resolver.parse_edge(text, parent)
    local child, on, policy =
      string.sub(text, 1, 22), string.sub(text, 23, 23), string.sub(text, 24, 24)
    local n, early = string.match(text, '^([^!]*)(!?)', 25)
    local effect = effect_of(parent.ended, on, policy)
    if effect == 'met' and n ~= '' and n ~= '0' and (on ~= 's' or parent.ended == 's') then
      -- skipping the child costs about as much again as releasing it
      if not edge_holds(child, n, parent) then
        effect = 'neutral'
        spend_work(WORK.PER_TRANSITION)
      end
    end
    return {
      child = child,
      on = on,
      policy = policy,
      n = n,
      early = early == '!',
      parent = parent,
      effect = effect,
    }
  end

  local function due_at(ms, member)
    due[#due + 1] = string.format('%.0f', ms)
    due[#due + 1] = member
  end

  local function fail_unreadable(task)
    end_task(
      task,
      STATE.FAILED,
      reason_json('unrecognized-data', 'what it waits for cannot be read'),
      'unrecognized-data'
    )
  end

  -- Releases a task that waits for no other any more: it runs, or waits for what its spec names.
  function resolver.release(task)
    remove_from_backlog(task)
    local condition = option(task, OPTION.WAITS_FOR)
    local delay_ms = tonumber(option(task, OPTION.DELAY_AFTER_PARENTS) or 0)
    if condition and condition ~= 't' then
      if not get_waits().get(task) then return fail_unreadable(task) end
      local outcome = get_waits().begin_step(task)
      if outcome then end_task(task, STATE.SUCCEEDED, outcome, '') end
      return
    end
    local delayed = delay_ms > 0 or condition
    task.state, task.version, task.since = delayed and 'd' or 'q', task.version + 1, now
    records[#records + 1] = KEYS[1] .. 't:' .. task.id
    records[#records + 1] = format_record(task)
    local expires_ms = option(task, OPTION.QUEUE_TIMEOUT)
    if expires_ms then due_at(now + delay_ms + expires_ms, 'x' .. task.id) end
    if delayed then
      due_at(now + delay_ms, task.id)
      delayed_queues[task.id] = task.queue
    else
      local list = task.queue .. ' ' .. ready_list_of(task)
      local entries = pushed[list] or {}
      entries[#entries + 1] = task.id .. entry_stamp
      pushed[list] = entries
    end
    change_counter(task.queue, delayed and 'scheduled' or 'ready', 1)
    change_counter(task.queue, 'bytes', task_bytes(task))
    change_counter(task.queue, 'enqueued', 1)
    add_event(task.id, 'unblocked', task)
  end

  local function write_due()
    if #due == 0 then return end
    redis.call('ZADD', KEYS[1] .. 'due', unpack(due))
    -- a worker must learn that something is due earlier now; idle workers of any name know that
    local head = redis.call('ZRANGE', KEYS[1] .. 'due', 0, 0)[1]
    if delayed_queues[head] then add_markers(delayed_queues[head], '*', 1) end
  end

  function resolver.write_released()
    if #records > 0 then redis.call('MSET', unpack(records)) end
    write_due()
    for where, entries in pairs(pushed) do
      local queue, list = string.match(where, '^([^ ]+) (.*)$')
      push_ready(queue, list, entries)
    end
    records, pushed, due, delayed_queues = {}, {}, {}, {}
  end

  local function cancel_for_parent(task, parent)
    add_flag(task, FLAG.PARENT_FAILED)
    remove_from_backlog(task)
    local outcome = cjson.encode({
      type = 'parent-failed',
      reason = 'parent-failed',
      parent = parent,
      message = 'task ' .. parent .. ', which it waited for, failed or was cancelled',
    })
    end_task(task, STATE.CANCELLED, outcome, 'parent-failed')
  end

  function resolver.skip_task(task, message)
    add_flag(task, FLAG.SKIPPED)
    remove_from_backlog(task)
    end_task(task, STATE.CANCELLED, reason_json('skipped', message), 'skipped')
  end

  -- parent: the last one that counted.
  local function apply_decision(decision, task, parent, ignored)
    if task.state ~= STATE.WAITING then
      return
    elseif decision == 'go' then
      resolver.release(task)
    elseif decision == 'unmet' then
      cancel_for_parent(task, parent)
    elseif decision == 'skipped' then
      -- failures that the child had taken on are unhandled now
      if ignored > 0 then count_for_flow(option(task, OPTION.FLOW) or '', 'unhandled', 1) end
      resolver.skip_task(task, 'the outcomes of its parents did not meet its conditions')
    end
  end

  -- Notes whether this child handles the failure of a parent, or passes it on: because it fails as well, or has
  -- not been decided yet. A child that somebody cancelled does neither.
  local function note_failure(parent, child, effect, policy, on)
    if effect == 'neutral' or effect == 'skip' then return end
    if
      child.state == STATE.CANCELLED
      and not has_any_flag(child, FLAG.SKIPPED .. FLAG.PARENT_FAILED)
    then
      return
    end
    if effect ~= 'met' then
      parent.is_passed_on = true
    elseif on == 's' or policy ~= 'i' then
      parent.is_handled = true
    end
  end

  -- edge: {child, effect, parent, on, policy}. Sums up the counted edges by child.
  local function sum_by_child(counted)
    local sums, order = {}, {}
    for _, edge in ipairs(counted) do
      local sum = sums[edge.child]
      if not sum then
        sum = { child = edge.child, left = 0, failed_edges = {} }
        sums[edge.child], order[#order + 1] = sum, sum
      end
      sum.left = sum.left + 1
      if edge.effect ~= 'met' then
        sum[edge.effect] = (sum[edge.effect] or 0) + 1
        sum.has_exceptions = true
      end
      if edge.effect == 'lost' or not sum.parent then sum.parent = edge.parent.id end
      sum.early = sum.early or edge.early
      if edge.parent.failed then sum.failed_edges[#sum.failed_edges + 1] = edge end
    end
    return order
  end

  -- The task starts without some of its parents: their results are not needed any more.
  local function cancel_unneeded_soon(child)
    due_at(now, 'c' .. child.id)
    add_markers(child.queue, '*', 1)
  end

  local function count_edges(counted)
    for _, sum in ipairs(sum_by_child(counted)) do
      local key = KEYS[1] .. 'pending-parents:' .. sum.child
      local left = redis.pcall('HINCRBY', key, 'left', -sum.left)
      if type(left) ~= 'number' then
        redis.call('UNLINK', key)
        local task = load_record(sum.child)
        if task and task.state == STATE.WAITING then
          remove_from_backlog(task)
          fail_unreadable(task)
        end
        left = -1
      elseif sum.has_exceptions then
        for _, effect in ipairs({ 'neutral', 'lost', 'skip', 'ignored' }) do
          if sum[effect] then redis.pcall('HINCRBY', key, effect, sum[effect]) end
        end
      end
      -- a plain join is read once, when its last parent has ended
      local pending = (left == 0 or sum.has_exceptions or sum.early)
        and load_pending_parents(sum.child)
      local child = (pending or #sum.failed_edges > 0) and load_record(sum.child)
      local decision = pending and child and decision_of(pending)
      if
        decision == 'go'
        and pending.early == '2'
        and pending.left > 0
        and child.state == STATE.WAITING
      then
        cancel_unneeded_soon(child)
      end
      if pending and child then apply_decision(decision, child, sum.parent, pending.ignored) end
      for _, edge in ipairs(child and sum.failed_edges or {}) do
        note_failure(edge.parent, child, edge.effect, edge.policy, edge.on)
      end
      if not pending and left < 0 and redis.call('HEXISTS', key, 'of') == 0 then
        redis.call('DEL', key)
      end
    end
  end

  local function fire_singles(singles, counted)
    local keys = {}
    for i, edge in ipairs(singles) do
      keys[i] = KEYS[1] .. 't:' .. edge.child
    end
    for i, text in ipairs(#keys > 0 and redis.call('MGET', unpack(keys)) or {}) do
      local edge, task = singles[i], text and parse_record(text)
      if task then task.id = edge.child end
      if task and edge.policy == 'w' then
        get_waits().task_ended(task)
        edge.parent.is_handled = true
      elseif task and has_flag(task, FLAG.HAS_PENDING_PARENTS) then
        counted[#counted + 1] = edge -- the child was given more edges later
      elseif task then
        local pending = { of = 1, want = 0, left = 0, neutral = 0, lost = 0, skip = 0, ignored = 0 }
        if edge.effect ~= 'met' then pending[edge.effect] = 1 end
        apply_decision(decision_of(pending), task, edge.parent.id, pending.ignored)
        if edge.parent.failed then
          note_failure(edge.parent, task, edge.effect, edge.policy, edge.on)
        end
      end
    end
  end

  function resolver.fire_edges(edges)
    local singles, counted = {}, {}
    for _, edge in ipairs(edges) do
      local list = edge.n == '' and singles or counted
      if string.sub(edge.n, 1, 1) == '@' then -- see shards/lib/remote_waits
        send_to_shard(edge.child, 'ended', string.sub(edge.n, 2), edge.child, edge.parent.ended)
        if edge.policy == 'w' then edge.parent.is_handled = true end
      else
        list[#list + 1] = edge
      end
    end
    fire_singles(singles, counted)
    count_edges(counted)
  end

  return resolver
end
