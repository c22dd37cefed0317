--[[
flows/lib/propagate_completion: tells the end of a task to the tasks that wait for it, and to its flow.

tasks/lib/finalize_task collects ended tasks that have children or a flow, and `propagate_completions()` does the rest:
it fires edges (flows/lib/edge_rules), releases children, ends those that shall not run, and updates the flow's counters. It
works in rounds and never recursively. When lib/work is used up, the due member e<id> continues at once,
and HASH edge-progress stores how far it had come: "<edges done> <status><verdicts>". The status is a capital for a failure:
its flow does not end before it is known whether that was handled, and counts it in the field undecided.
Status l is for edges that were added to children:<id> after the end of a step was propagated. They change no counter of
the flow; if the step was requeued, they wait for its next end.

Every script that ends tasks calls `flush_changes()` last, or `propagate_completions()` before it claims tasks.

Flags of a record: m LIST children:<id> holds edges; n HASH pending-parents:<id> counts its own; z its end was
propagated, and is not again; y a retry of its flow will propagate it; u it was cancelled because a parent had failed;
o it was skipped; v it runs as the alternative of a task that failed. Options of a spec: f its flow, e edges, k its
alternative, a the task whose alternative it is, D delay after its parents, w what it waits for instead of running.

A failure has to be handled: by an alternative, by a child that runs after failures, or by a child that continues
anyway. A child that fails because of it passes it on to its own children. A failure that nothing handles makes the
flow fail: field unhandled of flow:<id>. The task has the flag b then. If a handler of the flow waits for it after all,
tasks/retain_awaited_tasks changes that to a: handled, also after a retry. A cancelled step counts as a failure if no other step
decides what follows from it, unless it was spawned (flag j): handlers cancel children that they do not need.

Callbacks have no edges. Option E says at which outcome one runs, s or f, and is x for a task that a callback has
spawned; the field callbacks has their ids in a row. When only they are left, the field outcome is set, which nothing
but a retry changes, and they are released or skipped. A callback with flag v still runs for the end before a retry.
]]
--- @include tasks/lib/make_ready

local function make_flows()
  --- @include flows/lib/resolve_edges
  --- @include flows/lib/retry_flow
  local flows, flow_counts, durations, retries_begun = {}, {}, {}, {}

  local function count_for_flow(flow, field, by)
    if flow == '' then return end
    local fields = flow_counts[flow]
    if not fields then
      fields = {}
      flow_counts[flow] = fields
    end
    fields[field] = (fields[field] or 0) + by
  end

  local resolver = make_edge_resolver(count_for_flow)

  -- Returns where the edges of a task are: lists of texts, and keys of LISTs. An alternative also has those of the
  -- task that it replaces.
  local function edge_sources_of(task, found)
    local inline = option(task, OPTION.EDGES)
    if inline then
      local texts = {}
      for text in string.gmatch(inline, '[^,]+') do
        texts[#texts + 1] = text
      end
      found[#found + 1] = texts
    end
    if has_flag(task, FLAG.HAS_CHILDREN) then
      found[#found + 1] = KEYS[1] .. 'children:' .. task.id
    end
    local first = has_flag(task, FLAG.RUNS_AS_FALLBACK) and option(task, OPTION.FALLBACK_FOR)
    first = first and load_record(first)
    if first then edge_sources_of(first, found) end
    return found
  end

  -- Returns the texts of at most `room` edges after the first `edges_done`, and whether there are more.
  local function read_page(sources, edges_done, room)
    local texts, at = {}, 0
    for _, source in ipairs(sources) do
      local key = type(source) == 'string'
      local size = key and redis.call('LLEN', source) or #source
      local first, last =
        math.max(0, edges_done - at), math.min(size, math.max(0, edges_done - at) + room - #texts)
      if first < last then
        local some = key and redis.call('LRANGE', source, first, last - 1)
          or { unpack(source, first + 1, last) }
        for _, text in ipairs(some) do
          texts[#texts + 1] = text
        end
      end
      at = at + size
    end
    return texts, edges_done + #texts < at
  end

  -- Adds some edges of a parent to `edges`. Returns whether that were all.
  local function take_edges(parent, edges)
    local sources = parent.task and not parent.late and edge_sources_of(parent.task, {})
      or { KEYS[1] .. 'children:' .. (parent.late or parent.id) }
    if #sources == 0 then return true end
    local texts, more =
      read_page(sources, parent.edges_done, math.ceil(work_left / WORK.PER_TRANSITION))
    for _, text in ipairs(texts) do
      if work_left <= 0 then return false end -- conditions have used it up
      local edge = resolver.parse_edge(text, parent)
      parent.edges_done = parent.edges_done + 1
      spend_work(WORK.PER_TRANSITION)
      if not (parent.late and string.sub(text, 23) == 'aw') then edges[#edges + 1] = edge end -- see resume_new_waiters
      -- neither an edge for failures nor one that was removed decides about a cancelled step
      if parent.ended == 'c' and (edge.on == 's' or edge.on == 'a' and edge.policy ~= 'i') then
        parent.is_passed_on = true
      end
    end
    return not more
  end

  local function continue_later(parent)
    local id = parent.late or parent.id
    local status = parent.late and 'l'
      or parent.is_handled and 't'
      or parent.is_passed_on and 'p'
      or 'n'
    if not parent.resumed and (parent.failed or parent.ended == 'c') then
      parent.is_undecided = true
      count_for_flow(parent.flow, 'undecided', 1)
    end
    if parent.is_undecided then status = string.upper(status) end
    redis.call(
      'HSET',
      KEYS[1] .. 'edge-progress',
      id,
      parent.edges_done .. ' ' .. status .. (parent.verdicts or '')
    )
    redis.call('ZADD', KEYS[1] .. 'due', now, DUE.NEXT_EDGES .. id)
    if parent.task then
      get_retention().review(parent.id)
      return wake_workers(parent.task.queue, ready_list_of(parent.task), 1)
    end
    local edge = redis.call('LINDEX', KEYS[1] .. 'children:' .. parent.id, parent.edges_done)
    local child = edge and load_record(string.sub(edge, 1, 22))
    if child then add_markers(child.queue, '*', 1) end
  end

  local function is_cancelled_step(parent)
    local task = parent.task
    if
      parent.ended ~= 'c'
      or has_flag(task, FLAG.SPAWNED_IN_FLOW)
      or option(task, OPTION.CALLBACK)
    then
      return false
    end
    return not option(task, OPTION.FALLBACK_FOR) or has_flag(task, FLAG.RUNS_AS_FALLBACK)
  end

  local function count_unhandled(parent)
    count_for_flow(parent.flow, 'unhandled', 1)
    local task = parent.flow ~= '' and load_record(parent.id)
    if not task then return end
    add_flag(task, FLAG.FAILURE_UNHANDLED)
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
  end

  -- To be called when every edge of a parent has been fired.
  local function finish_parent(parent)
    if parent.resumed then
      redis.call('HDEL', KEYS[1] .. 'edge-progress', parent.late or parent.id)
    end
    local task = parent.task
    if not task then return end
    if parent.resumed then get_retention().review(parent.late or task.id) end
    if parent.late then return end
    if parent.is_undecided then
      count_for_flow(parent.flow, 'undecided', -1)
      count_for_flow(parent.flow, 'left', 0)
    end
    if parent.failed or is_cancelled_step(parent) then
      if has_flag(task, FLAG.FAILURE_HANDLED) then parent.is_handled = true end
      if not parent.is_handled and not parent.is_passed_on then count_unhandled(parent) end
      if parent.is_handled and parent.ended == 'f' then
        count_for_flow(parent.flow, 'handled', 1)
      end
    end
    if parent.flow == '' and has_flag(task, FLAG.HAS_CHILDREN) then
      redis.call('UNLINK', KEYS[1] .. 'children:' .. task.id)
    end
  end

  -- Returns true when the alternative of a failed task takes over, with all edges.
  local function start_alternative(parent)
    local id = option(parent.task, OPTION.FALLBACK)
    local other = id and load_record(id)
    if not other or other.state ~= STATE.WAITING then return false end
    if parent.ended == 'f' then
      add_flag(other, FLAG.RUNS_AS_FALLBACK)
      resolver.release(other)
      count_for_flow(parent.flow, 'handled', 1)
      return true
    end
    if parent.ended == 'c' then
      remove_from_backlog(other)
      end_task(
        other,
        STATE.CANCELLED,
        reason_json('cancelled', 'task ' .. parent.id .. ', whose fallback it is, was cancelled'),
        'cancelled'
      )
    else
      resolver.skip_task(other, 'task ' .. parent.id .. ' did not need it')
    end
    return false
  end

  local ENDED_AS = { f = 'failed', o = 'skipped', u = 'cancelled', c = 'cancelled' }

  local function count_ended(parent)
    local flow = parent.flow
    if flow == '' then return end
    count_for_flow(flow, 'left', -1)
    if ENDED_AS[parent.ended] then count_for_flow(flow, ENDED_AS[parent.ended], 1) end
    if parent.ended == 's' and parent.ran_ms then
      local name = parent.task.name
      local duration = durations[name] or { n = 0, ms = 0 }
      duration.n, duration.ms = duration.n + 1, duration.ms + parent.ran_ms
      durations[name] = duration
    end
  end

  local function parent_from(task)
    local ended = resolver.ending_of(task)
    local outcome = task.outcome or ended == 's' and outcome_of(task) or nil
    return {
      id = task.id,
      task = task,
      ended = ended,
      flow = option(task, OPTION.FLOW) or '',
      edges_done = 0,
      failed = (ended == 'f' or ended == 'u') and not option(task, OPTION.CALLBACK),
      outcome = ended == 's' and outcome or nil,
      ran_ms = task.ran_ms,
      verdicts = task.verdicts,
    }
  end

  local function fire_edges(batch)
    local edges, finished = {}, {}
    for _, parent in ipairs(batch) do
      local replaced = parent.task and not parent.resumed and start_alternative(parent)
      if replaced or take_edges(parent, edges) then
        parent.replaced = replaced
        finished[#finished + 1] = parent
      else
        parent.later = true
      end
    end
    resolver.fire_edges(edges)
    resolver.write_released()
    for _, parent in ipairs(finished) do
      if not parent.replaced then finish_parent(parent) end
    end
    for _, parent in ipairs(batch) do
      if parent.later then continue_later(parent) end
    end
  end

  local function write_end(flow, facts, state)
    local key = KEYS[1] .. 'flow:' .. flow
    redis.call('HSET', key, 'state', state, 'ended', now)
    store_plan_outcome(redis.call('HGET', key, 'plan'), flow, string.sub(state, 1, 1))
    redis.call('ZREM', KEYS[1] .. 'flows:open', flow)
    redis.call('ZADD', KEYS[1] .. 'flows:ended', now + 1000 * (tonumber(facts[6] or 0) or 0), flow)
    notify_mailboxes(
      facts[5] or '',
      { flow .. '\n' .. cjson.encode({ id = flow, name = facts[4] or '', state = state }) }
    )
    add_event(
      flow,
      'flow-ended',
      { version = 1, fence = '0', queue = '-', name = facts[4] or '-' },
      state
    )
  end

  -- Returns the callbacks that wait, if nothing else is left of the flow; otherwise nil.
  local function only_callbacks(ids, left)
    if left > #ids / 22 then return nil end
    local waiting = {}
    for at = 1, #ids, 22 do
      local task = load_record(string.sub(ids, at, at + 21))
      if task and task.state == STATE.WAITING then waiting[#waiting + 1] = task end
    end
    return #waiting == left and waiting or nil
  end

  local function start_callbacks(callbacks, state)
    for _, task in ipairs(callbacks) do
      if option(task, OPTION.CALLBACK) == string.sub(state, 1, 1) then
        resolver.release(task)
      else
        resolver.skip_task(task, 'its flow ended as ' .. state)
      end
    end
    resolver.write_released()
  end

  -- When the steps of a flow have ended, starts its callbacks; when these have ended, ends the flow. A flow that would
  -- fail although a step was requeued goes on instead.
  local function end_if_done(flow, left)
    local key = KEYS[1] .. 'flow:' .. flow
    local facts = redis.call(
      'HMGET',
      key,
      'state',
      'cancel',
      'unhandled',
      'name',
      'mailbox',
      'ttl_s',
      'callbacks',
      'outcome',
      'requeued',
      'firing',
      'undecided'
    )
    if (tonumber(facts[11] or 0) or 0) > 0 and not facts[2] then return end
    local ids, outcome, requeued, firing = unpack(facts, 7, 10)
    local callbacks = facts[1] == 'running' and not firing and only_callbacks(ids or '', left)
    if not callbacks then return end
    local state = outcome
      or facts[2] and 'cancelled'
      or (tonumber(facts[3] or 0) or 0) > 0 and 'failed'
      or 'succeeded'
    if requeued and state == 'failed' and not facts[2] then
      if outcome then write_end(flow, facts, state) end
      flows.retry(flow).begin_partial()
      retries_begun[#retries_begun + 1] = flow
    elseif left == 0 then
      write_end(flow, facts, state)
    else
      redis.call('HSET', key, 'outcome', state)
      start_callbacks(callbacks, state)
    end
  end

  local function write_flow_counts()
    for flow, fields in pairs(flow_counts) do
      local key, left = KEYS[1] .. 'flow:' .. flow, nil
      for field, by in pairs(fields) do
        local value = redis.pcall('HINCRBY', key, field, by)
        if field == 'left' then left = value end
      end
      if type(left) == 'number' and left < 0 and redis.call('HEXISTS', key, 'state') == 0 then
        redis.call('UNLINK', key) -- the flow was deleted
      else
        redis.call('ZADD', KEYS[1] .. 'flows:open', 'XX', now, flow)
        if type(left) == 'number' then end_if_done(flow, left) end
      end
    end
    for name, duration in pairs(durations) do
      redis.pcall('HINCRBY', KEYS[1] .. 'task-durations', name .. ':n', duration.n)
      redis.pcall(
        'HINCRBY',
        KEYS[1] .. 'task-durations',
        name .. ':ms',
        string.format('%.0f', duration.ms)
      )
    end
    flow_counts, durations = {}, {}
  end

  -- A requeued step has ended, whose edges were fired at its first end. Handlers that have begun to wait since are at
  -- the end of its list; they run again, and look at all that they wait for. An audit finds any further ones.
  local function resume_new_waiters(id)
    local WAITERS_MAX = 500
    for _, edge in ipairs(redis.call('LRANGE', KEYS[1] .. 'children:' .. id, -WAITERS_MAX, -1)) do
      local task = string.sub(edge, 23) == 'aw'
        and get_waits().is_waiting_for(string.sub(edge, 1, 22), id)
        and load_record(string.sub(edge, 1, 22))
      if task and task.state == STATE.SUSPENDED then
        spend_work(WORK.PER_TRANSITION)
        get_waits().resume(task, nil, nil)
      end
    end
  end

  -- parents: whose edges are to be fired besides those of ended tasks.
  function flows.propagate(parents)
    local batch = parents or {}
    while true do
      local ended = ended_tasks
      ended_tasks = {}
      for _, task in ipairs(ended) do
        local parent = not task.ended_again and parent_from(task)
        if not parent then
          resume_new_waiters(task.id)
          redis.call('ZADD', KEYS[1] .. 'due', 'XX', now, DUE.NEXT_EDGES .. task.id)
        elseif has_flag(task, FLAG.RUNS_AS_FALLBACK) and option(task, OPTION.CALLBACK) then
          flows.retry(parent.flow).reset_callback(load_record(task.id), '')
          count_for_flow(parent.flow, 'left', 0)
        else
          count_ended(parent)
          batch[#batch + 1] = parent
        end
      end
      if #batch > 0 then
        fire_edges(batch)
        batch = {}
        spend_work(WORK.PER_TRANSITION)
      else
        write_flow_counts()
        if #ended_tasks == 0 then break end -- otherwise it has skipped callbacks
      end
    end
    local begun = retries_begun
    retries_begun = {}
    for _, flow in ipairs(begun) do
      flows.continue_retry(flow)
    end
  end

  -- Ends a flow, or starts its callbacks, if its steps have ended.
  function flows.end_flow(flow)
    count_for_flow(flow, 'left', 0)
    flows.propagate()
  end

  function flows.retry(flow)
    return make_retry(flow, flows)
  end

  -- Goes on with the retry of a flow, if there is one, as far as this call may.
  function flows.continue_retry(flow)
    while redis.pcall('HEXISTS', KEYS[1] .. 'flow:' .. flow, 'at') == 1 do
      if work_left <= 0 then
        return redis.call('ZADD', KEYS[1] .. 'due', now, DUE.FLOW_RETRY .. flow)
      end
      local _, looked_at =
        flows.retry(flow).next_page(math.ceil(work_left / WORK.PER_TRANSITION / 2)) -- the rest is for their edges
      spend_work(WORK.PER_TRANSITION * (looked_at + 1))
    end
  end

  -- Returns the task that counts for a parent: itself, or the last of its alternatives that took over.
  function flows.last_of(task)
    for _ = 1, 100 do
      local id = task.state ~= STATE.SUCCEEDED and option(task, OPTION.FALLBACK)
      local other = id and load_record(id)
      if not other or not has_flag(other, FLAG.RUNS_AS_FALLBACK) then break end
      task = other
    end
    return task
  end

  -- The due member e<id> was reached: a parent, or a flow that was started, has more edges. task: nil for a flow.
  function flows.resume(id, task)
    local place = redis.call('HGET', KEYS[1] .. 'edge-progress', id)
    if not place then return nil end
    local edges_done, status, verdicts = string.match(place, '^(%d+) (.)(.*)$')
    if not edges_done then return nil end
    local late = task and status == 'l' and id
    local parent = task and parent_from(late and flows.last_of(task) or task)
      or { id = id, ended = 's', flow = id }
    -- a retry has reset the counters of the flow; it removes the progress and its due member when it reaches the task
    if
      redis.pcall('HGET', KEYS[1] .. 'flow:' .. parent.flow, 'state') == 'retrying'
      or late and not string.find('sfc', parent.task.state, 1, true)
    then
      redis.call('ZADD', KEYS[1] .. 'due', now + 1000, DUE.NEXT_EDGES .. id)
      return nil
    end
    parent.edges_done, parent.resumed, parent.late = tonumber(edges_done), true, late
    parent.is_handled, parent.is_passed_on =
      string.lower(status) == 't', string.lower(status) == 'p'
    parent.is_undecided, parent.verdicts = status ~= string.lower(status), verdicts
    return parent
  end

  -- Cancels a page of the tasks of a flow. Returns whether there may be more: then f<flow> is due after pause_ms.
  function flows.cancel_page(flow, offset, limit, reason, pause_ms)
    local key = KEYS[1] .. 'flow:' .. flow
    local ids = redis.call('LRANGE', key .. ':ids', offset, offset + limit - 1)
    for _, id in ipairs(ids) do
      local task = load_record(id)
      if task and not string.find('sfc', task.state, 1, true) then cancel_task(task, reason) end
    end
    if #ids < limit then
      redis.call('HDEL', key, 'cancel_at', 'cancel_reason')
      redis.call('ZREM', KEYS[1] .. 'due', DUE.FLOW_CANCEL .. flow)
      return false
    end
    redis.call('HSET', key, 'cancel_at', offset + limit, 'cancel_reason', reason)
    redis.call('ZADD', KEYS[1] .. 'due', now + pause_ms, DUE.FLOW_CANCEL .. flow)
    return true
  end

  -- The due member f<flow> was reached: the caller of flows/cancel has stopped half-way.
  function flows.continue_cancel(flow)
    local facts =
      redis.pcall('HMGET', KEYS[1] .. 'flow:' .. flow, 'cancel', 'cancel_at', 'cancel_reason')
    local offset, limit =
      facts[1] and tonumber(facts[2] or ''), math.ceil(work_left / WORK.PER_TRANSITION / 2)
    if not offset then return end
    spend_work(WORK.PER_TRANSITION * limit) -- the rest is for their edges
    flows.cancel_page(flow, offset, limit, facts[3] or '', 0)
  end

  -- The first tasks of a flow are children of the flow itself.
  function flows.start(flow)
    flows.propagate({ { id = flow, ended = 's', flow = flow, edges_done = 0 } })
    flows.end_flow(flow)
  end

  -- Fires an edge from a task of another shard. ended: see flows/lib/edge_rules.
  function flows.fire_remote(id, ended, text)
    resolver.fire_edges({ resolver.parse_edge(text, { id = id, ended = ended, flow = '' }) })
    resolver.write_released()
    flows.propagate()
  end

  flows.ending_of = resolver.ending_of

  -- Fires the edges in the list of a step after the first `edges_done`, as far as this call may; see status l.
  function flows.fire_late(task, edges_done)
    redis.call('HSET', KEYS[1] .. 'edge-progress', task.id, edges_done .. ' l')
    flows.propagate({ flows.resume(task.id, task) })
  end

  -- New tasks: those in `free` wait for nothing; `ended`: edges from tasks that have ended, {task, text}.
  function flows.add_tasks(flow, free, ended)
    local EDGES_MAX, edges, start = 500, {}, { id = flow, ended = 's', flow = flow }
    for _, id in ipairs(free) do
      edges[#edges + 1] = resolver.parse_edge(id .. 'af', start)
    end
    for _, edge in ipairs(ended) do
      edges[#edges + 1] = resolver.parse_edge(edge.text, parent_from(edge.task))
    end
    spend_work(WORK.PER_TRANSITION * #edges)
    for first = 1, #edges, EDGES_MAX do
      resolver.fire_edges({ unpack(edges, first, math.min(first + EDGES_MAX - 1, #edges)) })
      resolver.write_released()
    end
  end

  return flows
end

local flows_module = nil
local function get_flows()
  flows_module = flows_module or make_flows()
  return flows_module
end

-- Propagates the end of all tasks that this call has ended.
local function propagate_completions()
  if #ended_tasks > 0 then get_flows().propagate() end
  while retention_module and retention_module.pending do
    retention_module.run(cancel_task)
    if #ended_tasks > 0 then get_flows().propagate() end
  end
end

-- To be called last by every script that may end tasks.
local function flush_changes()
  propagate_completions()
  write_counters()
  write_ended_list(ended_ids)
  ended_ids = {}
  write_events()
end
