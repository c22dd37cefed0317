--[[
tasks/lib/suspend: lets a task wait for tasks, an approval, a signal or a time, without a worker.

A handler's wait is stored as JSON in the field `wait` of checkpoint:<id>:

  kind        "tasks", "approval", "signal", "time" or "first"
  key         a string that names the wait
  id          unique among the task's waits; defaults to the key
  ids         the awaited tasks
  name        the signal name
  occurrence  numbers the waits that have the same key, from 1
  request     for an approval: the request ID, which an answer may refer to
  proposal    for an approval: the proposal, as a JSON string

waits.suspend moves a task from running to suspended. waits.resume appends the wait's result to the
journal and makes the task ready, so that its handler is replayed from the start.

A flow node that only waits has no handler. Its OPTION.WAITS_FOR describes the wait, and the result
ends the node. The node fails if its OPTION.RUN_TIMEOUT passes first.

How the task is resumed depends on the kind of wait:

  tasks     Each unfinished awaited task gets an *edge* to the waiting task: the entry "<waiting
            ID>aw" in its LIST children:<id>. The checkpoint field `open` counts these tasks, and
            the wait ends at 0. If there are too many edges to add or remove in one call, the timer
            DUE.WAIT_EDGES does the rest. For tasks on other shards, see shards/lib/remote_waits.
  approval  tasks/resolve_approval resumes the task. Until then, ZSET approvals lists it.
  signal    tasks/send_signal finds the task in ZSET signal-waiters:<signal>. For signals sent
            before the wait, see tasks/lib/signal_queue and tasks/lib/unread_signals.
  time      The timer DUE.WAIT_TIMEOUT fires at the time in the checkpoint field `until`. The other
            kinds use the same timer for their timeouts.
  first     The wait combines several conditions of the other kinds, and the first to be met resumes
            the task; see tasks/lib/wait_conditions.

coordq/work/tasks/stored_waits.py builds and parses the stored waits.
]]
--- @import now, now_text, now_us from lib/clock
--- @import add_event from lib/event
--- @import notify_owner from lib/features
--- @import spend_work, work_left from lib/work
--- @import log_approval from jobs/lib/log
--- @import job_of from jobs/lib/members
--- @import append_entries from journal/lib/entries
--- @import find_path_through_keys from limits/lib/ordered_cycle
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import add_remote, probe_sender, take_remote from shards/lib/remote_waits
--- @import has_checkpoint, save_checkpoint from tasks/lib/checkpoints
--- @import find_path, load_texts from tasks/lib/cycle
--- @import make_ready from tasks/lib/make_ready
--- @import node_request from tasks/lib/node_request
--- @import change_counter from tasks/lib/queue
--- @import add_markers from tasks/lib/ready_lists
--- @import add_flag, enter_state, has_ended, has_flag, option, parse_record from tasks/lib/record
--- @import save_record from tasks/lib/record
--- @import remove_edge from tasks/lib/remove_edge
--- @import consume_signal, signal_positions, take_signal from tasks/lib/signal_queue
--- @import tasks/lib/unread_signals as unread_signals
--- @import are_valid_conditions, begin_conditions, first_met from tasks/lib/wait_conditions
--- @import hold_answer, next_to_time_out, open_conditions from tasks/lib/wait_conditions
--- @import peek_signal, replace_conditions, timeout_outcome from tasks/lib/wait_conditions
--- @import without_call from tasks/lib/wait_conditions

local NULL_OUTCOME = '{"value":null}'
local waits = {}

-- Returns the error for a task whose wait would create a dependency cycle, and increments the
-- deadlock counter.
function waits.cycle_error(path)
  redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'deadlock tasks', 1)
  local SHOWN_MAX = 20
  local way = table.concat(path, ', which waits for ', 1, math.min(#path, SHOWN_MAX))
  if path.ordered_key then
    way = way .. ', since a task keeps the ordered key ' .. path.ordered_key .. ' until it ends'
    path.ordered_key = nil -- Remove the field, so that cjson encodes the path as an array.
  end
  return {
    type = 'Refused (dependency-cycle)',
    reason = 'dependency-cycle',
    path = path,
    message = 'it would wait for ' .. way,
  }
end

local function are_ids(ids)
  if type(ids) ~= 'table' then return false end
  for _, id in ipairs(ids) do
    if type(id) ~= 'string' or #id ~= LENGTH.ID then return false end
  end
  return true
end

local function is_valid_single_wait(wait)
  if wait.kind == 'tasks' then return are_ids(wait.ids) end
  if wait.kind == 'signal' then return type(wait.name) == 'string' end
  return wait.kind == 'approval' or wait.kind == 'time'
end

-- Parses the JSON that describes what a task waits for. Returns nil if it is invalid.
local function read_wait(text)
  local success, wait = pcall(cjson.decode, text)
  spend_work(WORK.PER_TRANSITION * math.floor(#text / 8192))
  if not success or type(wait) ~= 'table' or type(wait.key) ~= 'string' then return nil end
  if type(wait.id) ~= 'string' then wait.id = wait.key end
  if wait.kind == 'first' then
    if not are_valid_conditions(wait.conditions) then return nil end
    spend_work(2 * #wait.conditions)
    if wait.ids == nil then return wait end
    return are_ids(wait.ids) and wait or nil
  end
  wait.conditions = nil
  if wait.kind ~= 'tasks' then wait.ids = nil end
  return is_valid_single_wait(wait) and wait or nil
end

-- Returns a table that describes what a task waits for, or nil if no valid wait is stored. Its
-- field `is_node` is true for a flow's approval or signal node, which has no handler.
function waits.get(task)
  local condition = option(task, OPTION.WAITS_FOR)
  if condition == WAITS_FOR.APPROVAL then return { kind = 'approval', key = '', is_node = true } end
  if condition and string.sub(condition, 1, 2) == WAITS_FOR.SIGNAL .. ':' then
    -- Decode the percent-encoded signal name.
    local name = string.gsub(string.sub(condition, 3), '%%(%x%x)', function(code)
      return string.char(tonumber(code, 16))
    end)
    return { kind = 'signal', key = '', name = name, is_node = true }
  end
  return read_wait(redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'wait') or '')
end

-- Returns whether the current wait of task `id` includes the task `other_id`.
function waits.is_waiting_for(id, other_id)
  local wait = redis.call('HGET', KEYS[1] .. 'checkpoint:' .. id, 'wait')
  -- Search only the "ids" array of the JSON, because the wait's key or signal name could also
  -- contain a task ID. The text '"ids":' cannot occur inside a JSON string, where quotes are
  -- escaped.
  local list_start = wait and string.find(wait, '"ids":', 1, true)
  if not list_start then return false end
  local list_end = string.find(wait, ']', list_start, true) or 0
  local position = string.find(wait, '"' .. other_id .. '"', list_start, true)
  return position ~= nil and position < list_end
end

-- Returns how many of `amount` awaited tasks this call has time to process, when setting up or
-- removing a wait. Deducts their cost from the work budget (lib/work).
local function page_size(amount)
  local size = math.min(amount, math.max(8, math.floor(2 * work_left() / WORK.PER_TRANSITION)))
  spend_work(WORK.PER_TRANSITION * size / 2)
  return size
end

local function continue_later(task, kind)
  redis.call('ZADD', KEYS[1] .. 'due', now, kind .. task.id)
  add_markers(task.queue, '*', 1)
end

-- Unlinks `task` from the tasks that it waited for, so that their completion no longer resumes
-- it. Returns true when no links are left.
--
-- Each call removes one batch of links, or every link if `all` is set. Pass `wait` in the first
-- call, and nil in later calls.
local function unwatch(task, wait, all)
  local key = KEYS[1] .. 'checkpoint:' .. task.id
  local watched, ids = unpack(redis.call('HMGET', key, 'watched', 'unwatch'))
  if wait and wait.ids and redis.call('HDEL', key, 'open', 'watched') > 0 then
    ids = table.concat(wait.ids, '', 1, math.min(#wait.ids, tonumber(watched) or #wait.ids))
  end
  if not ids then return true end
  local rest = all and 0 or #ids - LENGTH.ID * page_size(math.ceil(#ids / LENGTH.ID))
  for at = rest + 1, #ids, LENGTH.ID do
    local id = string.sub(ids, at, at + LENGTH.ID - 1)
    if not is_on_other_shard(id) then
      remove_edge(id, task.id .. EDGE_ON.ALWAYS .. EDGE_POLICY.RESUME)
    elseif take_remote(id, task.id) then
      send_to_shard(id, 'unwatch', id, task.id)
    end
  end
  if rest > 0 then
    redis.call('HSET', key, 'unwatch', string.sub(ids, 1, rest))
    return continue_later(task, DUE.WAIT_EDGES)
  end
  redis.call('HDEL', key, 'unwatch')
  redis.call('ZREM', KEYS[1] .. 'due', DUE.WAIT_EDGES .. task.id)
  return true
end

-- Unregisters the conditions left over from a task's previous wait. When one of several parallel
-- waits resumes a task, the other waits stay registered; see tasks/lib/wait_conditions.
function waits.withdraw(task)
  local wait = waits.get(task)
  if wait and wait.conditions then replace_conditions(task, wait, {}) end
end

-- Removes the open waits of a task that is ending. Signals and rejections that the handler has
-- not received yet are kept, so that a retry still sees them.
--
-- Approvals that the handler has not received are dropped. The task may have failed because a
-- rejection came first, and a retry must not act on the later approval instead.
function waits.withdraw_at_end(task)
  local wait = waits.get(task)
  if not wait or not wait.conditions then return end
  local kept = {}
  for _, condition in ipairs(wait.conditions) do
    local answer = condition.answered_us
      and redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'answer:' .. condition.id)
    if answer and (condition.kind == 'signal' or string.find(answer, '^{"error":"rejected"')) then
      kept[#kept + 1] = condition
    end
  end
  replace_conditions(task, wait, kept)
end

-- Removes the timer, index entries and links that would resume a waiting task. The conditions in
-- `still_open` stay registered. If `is_resuming` is true, all links from awaited tasks are
-- removed now. If it is false, some links may be left for later calls to remove.
local function remove_wait(task, wait, is_resuming, still_open)
  if task.state == STATE.SUSPENDED then change_counter(task.queue, 'suspended', -1) end
  redis.call('ZREM', KEYS[1] .. 'due', DUE.WAIT_TIMEOUT .. task.id)
  if not option(task, OPTION.FLOW) then redis.call('ZREM', KEYS[1] .. 'waiting', task.id) end
  if not wait or wait.kind == 'approval' then
    redis.pcall('ZREM', KEYS[1] .. 'approvals', task.id)
  end
  if wait and wait.kind == 'signal' then
    redis.call('ZREM', KEYS[1] .. 'signal-waiters:' .. wait.name, task.id)
  end
  if wait and wait.ids then unwatch(task, wait, is_resuming) end
  if has_checkpoint(task) then
    redis.call('HDEL', KEYS[1] .. 'checkpoint:' .. task.id, 'wait', 'until')
  end
  if wait and wait.conditions then
    wait.ids = nil
    replace_conditions(task, wait, still_open or {})
  end
end

function waits.remove(task)
  remove_wait(task, waits.get(task))
end

-- Adds the outcome of a handler's wait to the journal. The caller writes the record.
local function store_wait_outcome(task, wait, outcome)
  if wait.is_alternative and outcome ~= timeout_outcome(wait) then
    local name = wait.kind == 'signal' and wait.name or wait.key
    local winner = ',"kind":' .. cjson.encode(wait.kind) .. ',"name":' .. cjson.encode(name)
    outcome = string.sub(outcome, 1, -2) .. winner .. '}'
  end
  local header = cjson.encode({
    kind = 'wait',
    id = wait.id,
    status = string.find(outcome, '^{"error"') and 'failed' or 'succeeded',
    parallel = wait.parallel,
    after = wait.after,
    optional = wait.optional,
    replaces = wait.replaces,
    tracks_sends = wait.tracks_sends,
    ended_ms = now,
  })
  append_entries(task.id, { header .. '\n' .. outcome }, 1)
  add_flag(task, FLAG.HAS_JOURNAL)
end

-- Resumes a waiting task, by putting it at the head of its ready list. `outcome` is stored as the
-- result of `wait`, which is a whole wait or one condition of a wait. If `outcome` is nil, no
-- result is stored, and the handler's next run checks the wait again.
function waits.resume(task, wait, outcome)
  local stored = waits.get(task)
  local still_open = stored and stored.conditions
  if still_open and wait then still_open = without_call(still_open, wait.id) end
  remove_wait(task, stored, true, still_open)
  -- Store the outcome in the journal, unless the wait ended because the awaited tasks ended. In
  -- that case, the handler's next run reads and stores their results itself.
  local has_outcome = outcome and wait and (wait.kind ~= 'tasks' or outcome ~= NULL_OUTCOME)
  if has_outcome then store_wait_outcome(task, wait, outcome) end
  enter_state(task, STATE.READY)
  task.worker = '-'
  save_record(task)
  make_ready(task, true)
  add_event(task.id, 'resumed', task, wait and wait.kind or '')
end

-- Delivers a signal or approval decision to `condition`, which comes from open_conditions. A
-- suspended task resumes. For any other task, the answer is saved until its next wait. `number`
-- is the sequence number of a signal from tasks/lib/signal_queue, or nil.
function waits.answer(task, wait, condition, outcome, number)
  if task.state ~= STATE.SUSPENDED then
    return hold_answer(task, wait, condition, outcome, number)
  end
  if number then consume_signal(task, condition.name, number, signal_positions(task)) end
  waits.resume(task, condition, outcome)
end

function waits.peek_signal(task, wait, name)
  return peek_signal(task, wait, name, signal_positions(task))
end

-- Resumes `task` after the awaited task `ended_id` has ended. This is for waits that have several
-- conditions; see tasks/lib/wait_conditions.
local function resume_for_task(task, wait, ended_id)
  local only_call = wait.conditions[1]
  if #without_call(wait.conditions, only_call.id) > 0 then only_call = nil end
  -- Find the condition that names the ended task. There is no such condition if a fallback task
  -- ran in place of the awaited task. In that case, if all conditions come from one call in the
  -- handler, assume that this call's wait was met.
  local met = open_conditions(task, wait, 'tasks', ended_id or '')[1] or only_call
  -- For ctx.wait_first, one ended task is enough, so pass the call's ID to remove its conditions.
  -- ctx.wait_for may still need other tasks to end, so its conditions and deadline are kept.
  waits.resume(task, { kind = 'tasks', id = met and met.is_alternative and met.id })
end

local function write_suspended(task, wait)
  change_counter(task.queue, 'suspended', 1)
  enter_state(task, STATE.SUSPENDED)
  task.worker = '-'
  save_record(task)
  if not option(task, OPTION.FLOW) then
    redis.call('ZADD', KEYS[1] .. 'waiting', now_text, task.id)
  end
  if wait.kind == 'approval' then
    redis.pcall('ZADD', KEYS[1] .. 'approvals', 0, task.id)
    notify_owner('on_approval', task)
  end
  local what = string.gsub(wait.kind == 'signal' and wait.name or wait.key, '%c', ' ')
  add_event(task.id, 'suspended', task, wait.kind .. ' ' .. string.sub(what, 1, 100))
end

-- Loads the unfinished tasks among `ids`, without duplicates. Tasks on other shards count as
-- unfinished.
local function unfinished_of(ids)
  local tasks, seen = {}, {}
  for at, text in ipairs(load_texts(ids)) do
    local task = not seen[ids[at]] and text and parse_record(text)
    if not text and not seen[ids[at]] and is_on_other_shard(ids[at]) then
      task = { state = '?', is_remote = true }
    end
    seen[ids[at]] = true
    if task and not has_ended(task) then
      task.id = ids[at]
      tasks[#tasks + 1] = task
    end
  end
  return tasks
end

-- Registers a task that waits for `parent`. See flows/lib/edge_rules for the format of `edge`.
-- FLAG.HAS_CHILDREN makes the parent notify such tasks when it ends.
function waits.add_child(parent, edge)
  redis.call('RPUSH', KEYS[1] .. 'children:' .. parent.id, edge)
  if has_flag(parent, FLAG.HAS_CHILDREN) then return end
  add_flag(parent, FLAG.HAS_CHILDREN)
  save_record(parent)
end

-- Returns the task IDs along the dependency cycle that would arise if `task` waited for `others`,
-- or nil if there would be none.
local function cycle_through(task, others)
  local targets = {}
  local is_any_blocked = false
  local has_any_place = false
  for _, other in ipairs(others) do
    if other.id == task.id then return { task.id, task.id } end
    targets[other.id] = true
    if string.find(STATES.BLOCKED, other.state, 1, true) then is_any_blocked = true end
    if not other.is_remote and has_flag(other, FLAG.HAS_PLACE) then has_any_place = true end
  end
  if not is_any_blocked and not has_any_place then return nil end
  local path = is_any_blocked and find_path(task.id, targets, probe_sender(''))
  if path or redis.call('EXISTS', KEYS[1] .. 'ordered-limits') == 0 then return path or nil end
  return find_path_through_keys(task, others, waits.get)
end

-- Links the next batch of awaited tasks to `task`, so that they notify it when they end.
-- `watched` is the number of IDs that earlier calls have handled. While batches remain, 1 is
-- added to the stored count of unfinished tasks (`open`), so that the count cannot reach 0 and
-- end the wait early.
--
-- Returns "met" if the wait is already satisfied, "waits" if it is not, or "dependency-cycle" and
-- the cycle's path.
local function wait_for_tasks(task, wait, watched)
  local key = KEYS[1] .. 'checkpoint:' .. task.id
  local last = watched + page_size(#wait.ids - watched)
  local has_more_pages = last < #wait.ids
  local unfinished = unfinished_of({ unpack(wait.ids, watched + 1, last) })
  if wait.conditions and #unfinished < last - watched then return 'met' end
  local open = #unfinished
  if has_more_pages then open = open + 1 end
  if watched > 0 then
    local open_before = tonumber(redis.call('HGET', key, 'open')) or 0
    -- Add the count of unfinished tasks from earlier batches. The stored count includes an extra
    -- 1, which kept the wait from ending between batches, so subtract that.
    open = open + math.max(0, open_before - 1)
  end
  if open == 0 then return 'met' end
  -- A wait with several conditions resumes as soon as any one task ends.
  if wait.conditions then open = 1 end
  local path = cycle_through(task, unfinished)
  if path then return 'dependency-cycle', path end

  local edge = task.id .. EDGE_ON.ALWAYS .. EDGE_POLICY.RESUME
  for _, other in ipairs(unfinished) do
    if other.is_remote then
      add_remote(other.id, edge)
    else
      waits.add_child(other, edge)
    end
  end
  save_checkpoint(task, 'open', open)
  if has_more_pages then
    save_checkpoint(task, 'watched', last)
    continue_later(task, DUE.WAIT_EDGES)
  else
    redis.call('HDEL', key, 'watched')
  end
  return 'waits'
end

-- Handles the timer DUE.WAIT_EDGES. A waiting task is linked to each task that it waits for, and
-- large numbers of links are added and removed in batches. This function handles the next batch.
-- If the new links would create a dependency cycle, returns the task IDs along the cycle.
function waits.next_page(task)
  local watched = task.state == STATE.SUSPENDED
    and tonumber(redis.call('HGET', KEYS[1] .. 'checkpoint:' .. task.id, 'watched'))
  local wait = watched and waits.get(task)
  -- If the task is no longer suspended, remove the next batch of links from the tasks that it
  -- waited for. A timed-out task is not handled here: it stays suspended while waits.time_out
  -- removes its links.
  if task.state ~= STATE.SUSPENDED then unwatch(task) end
  if not wait or not wait.ids then return nil end
  local status, path = wait_for_tasks(task, wait, math.max(0, math.min(watched, #wait.ids)))
  if status == 'met' then waits.task_ended(task) end
  return path
end

-- Consumes a stored signal that was sent before the wait, and returns its value as JSON. If there
-- is none, registers the task as waiting for the signal.
local function find_or_await_signal(task, wait)
  local value = take_signal(task, wait)
  if value then return value end
  local since_us = string.format('%.0f', now_us)
  redis.call('ZADD', KEYS[1] .. 'signal-waiters:' .. wait.name, since_us, task.id)
end

-- Resumes a task with the oldest matching signal that was sent to its unique key (see
-- tasks/lib/unread_signals). Signals sent after `before_us` are ignored. Returns whether the task
-- was resumed.
function waits.resume_with_unread(task, wait, before_us)
  if not has_flag(task, FLAG.GOT_OWN_SIGNALS) then return false end
  local signal = unread_signals.oldest(task, wait.conditions or { wait })
  if not signal or signal.sent_us > before_us then return false end
  waits.resume(task, signal.condition, unread_signals.take(task, signal))
  return true
end

local function set_deadline(task, until_ms)
  redis.call('ZADD', KEYS[1] .. 'due', until_ms, DUE.WAIT_TIMEOUT .. task.id)
  save_checkpoint(task, 'until', until_ms)
end

local function suspend_until_first(task, wait)
  begin_conditions(task, wait, waits.get(task))
  local met, outcome, number, met_us = first_met(task, wait)
  if waits.resume_with_unread(task, wait, met_us) then return 'ok' end
  if met or #wait.conditions == 0 then
    if number then consume_signal(task, met.name, number, signal_positions(task)) end
    waits.resume(task, met, outcome)
    return 'ok'
  end
  if wait.ids then
    local status, path = wait_for_tasks(task, wait, 0)
    if path then return status, path end
    if status == 'met' then
      resume_for_task(task, wait)
      return 'ok'
    end
  end
  local timed = next_to_time_out(wait)
  if timed then set_deadline(task, timed.until_ms) end
  write_suspended(task, wait)
  return 'ok'
end

-- Records the approval requests of a wait. Returns a table that maps each way to name an approval
-- ("", "<key>" or "<key>#<occurrence>") to the first request that it has meant in this task.
function waits.note_requests(task, wait)
  local TEXT_MAX = 4096
  local key = KEYS[1] .. 'checkpoint:' .. task.id
  local firsts, stored
  for _, approval in ipairs(wait.conditions or { wait }) do
    if approval.kind == 'approval' then
      if not firsts then
        stored = redis.call('HGET', key, 'first_requests') or '{}'
        local is_json, decoded = pcall(cjson.decode, stored)
        firsts = is_json and type(decoded) == 'table' and decoded or {}
      end
      local numbered = string.format('%s#%d', approval.key, tonumber(approval.occurrence) or 1)
      for _, name in ipairs(#stored < TEXT_MAX and { '', approval.key, numbered } or {}) do
        firsts[name] = firsts[name] or approval.request
      end
    end
  end
  if firsts then save_checkpoint(task, 'first_requests', cjson.encode(firsts)) end
  return firsts
end

-- Adds a wait's approval requests to the job's log, unless an earlier wait has left them open.
local function log_new_requests(task, wait)
  local earlier = waits.get(task)
  local is_known = {}
  for _, condition in ipairs(earlier and earlier.conditions or {}) do
    if condition.kind == 'approval' then is_known[condition.id .. ' ' .. condition.key] = true end
  end
  for _, condition in ipairs(wait.conditions or { wait }) do
    if condition.kind == 'approval' and not is_known[condition.id .. ' ' .. condition.key] then
      log_approval(job_of(task), task, condition.key, condition.request)
    end
  end
end

-- Suspends a task after its run has ended. `body` is the wait as JSON, and a `timeout_ms` of 0
-- means no timeout. Returns "ok" on success, "senseless-wait" if `body` is invalid, or
-- "dependency-cycle" and the cycle's path.
function waits.suspend(task, timeout_ms, body)
  local wait = read_wait(body)
  if not wait then return 'senseless-wait' end
  if waits.note_requests(task, wait) then log_new_requests(task, wait) end
  local outcome = nil
  -- Remove any links that remain from this task's previous wait for other tasks. Links are
  -- removed in batches, so some may remain if the task was cancelled and then quickly requeued.
  unwatch(task, nil, true)
  if wait.conditions then return suspend_until_first(task, wait) end
  if has_checkpoint(task) then waits.withdraw(task) end
  if wait.kind == 'tasks' then
    local status, path = wait_for_tasks(task, wait, 0)
    if path then return status, path end
    outcome = status == 'met' and NULL_OUTCOME
  elseif wait.kind == 'signal' then
    if waits.resume_with_unread(task, wait, math.huge) then return 'ok' end
    local value = find_or_await_signal(task, wait)
    outcome = value and '{"value":' .. value .. '}'
  elseif wait.kind == 'time' and timeout_ms == 0 then
    outcome = NULL_OUTCOME
  end
  if outcome then
    waits.resume(task, wait, outcome)
    return 'ok'
  end
  save_checkpoint(task, 'wait', body)
  if timeout_ms > 0 then set_deadline(task, string.format('%.0f', now + timeout_ms)) end
  write_suspended(task, wait)
  return 'ok'
end

-- Suspends a flow's approval or signal node. If a stored signal already satisfies the node,
-- returns that signal's value as JSON instead.
function waits.begin_node(task)
  local wait = waits.get(task)
  local value = wait.kind == 'signal' and find_or_await_signal(task, wait)
  if value then return value end
  local timeout_ms = tonumber(option(task, OPTION.RUN_TIMEOUT) or 0)
  if timeout_ms > 0 then
    local until_ms = string.format('%.0f', now + timeout_ms)
    redis.call('ZADD', KEYS[1] .. 'due', until_ms, DUE.WAIT_TIMEOUT .. task.id)
  end
  write_suspended(task, wait)
  if wait.kind == 'approval' then log_approval(job_of(task), task, '', node_request(task)) end
  return nil
end

-- Handles the end of an awaited task, and resumes the waiting `task` if its wait is now
-- satisfied.
function waits.task_ended(task, ended_id)
  local key = KEYS[1] .. 'checkpoint:' .. task.id
  if task.state ~= STATE.SUSPENDED or redis.call('HEXISTS', key, 'open') == 0 then return end
  -- Keep waiting while awaited tasks are unfinished. A corrupt count is treated as 0, which is
  -- safe: the resumed handler checks the awaited tasks itself, and waits again if necessary.
  if (tonumber(redis.pcall('HINCRBY', key, 'open', '-1')) or 0) > 0 then return end
  local wait = waits.get(task)
  if wait and wait.conditions then return resume_for_task(task, wait, ended_id) end
  redis.call('HDEL', key, 'open', 'watched')
  waits.resume(task, wait, NULL_OUTCOME)
end

function waits.time_out(task)
  if task.state ~= STATE.SUSPENDED then return end
  local wait = waits.get(task)
  -- Keep the task suspended until it is unlinked from all awaited tasks. Leftover links could
  -- make its next wait look like a dependency cycle.
  if wait and wait.kind == 'tasks' and not unwatch(task, wait) then
    return continue_later(task, DUE.WAIT_TIMEOUT)
  end
  if wait and wait.conditions then wait = next_to_time_out(wait) end
  waits.resume(task, wait, wait and timeout_outcome(wait))
end

return waits
