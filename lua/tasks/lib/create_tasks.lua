--[[
tasks/lib/create_tasks: creates tasks from requests.

A script reads its arguments with read_groups, and passes them to create_tasks. A group is a
sequence of tasks that differ only in id and arguments. tasks/enqueue describes the arguments and
the result. Each group is passed to tasks/lib/admission as a `candidate`, to decide which of its
tasks are accepted.

The records are first collected in memory, and then written with one MSETNX. MSETNX fails if a task
already exists, as when a client retries a call. The records are then collected again, without the
existing tasks.
]]
--- @import now, now_text from lib/clock
--- @import add_event, write_events from lib/event
--- @import declared_spec, read_declarations from catalog/lib/declared_spec
--- @import join_job from jobs/lib/members
--- @import append_places from limits/lib/append_places
--- @import comparable_rank from limits/lib/comparable_rank
--- @import admit, begin_admission, prepare_candidate, reject_or_wait from tasks/lib/admission
--- @import rejects_when_full, write_admissions from tasks/lib/admission
--- @import is_same_request from tasks/lib/given_id
--- @import keep_budgets from tasks/lib/keep_budgets
--- @import encode_ms, ready_list_of from tasks/lib/make_ready
--- @import gone_marker from tasks/lib/mark_gone
--- @import tasks/lib/provisional_digest as provisional_digest
--- @import push_ready from tasks/lib/push_ready
--- @import change_counter, get_queue_settings, write_counters from tasks/lib/queue
--- @import ready_ms_of, route_of from tasks/lib/ready_lists
--- @import option, parse_record from tasks/lib/record
--- @import set_timers from tasks/lib/timers

-- collect_all fills the following variables with the data to write and the reply to return.
local new_records, large_args -- keys and values for MSET
local reply
-- The tasks that this call has created, or has shed because their queue was full. Maps each task ID
-- to the task's OPTION.CONTENT_DIGEST, or to true if the task has no digest.
local handled
-- True once task records have been written. After an error, those writes must be undone.
local written

-- Returns a delay in milliseconds, given either "<milliseconds>" or "@<milliseconds since 1970>".
local function delay_of(text)
  local moment = string.match(text, '^@(%d+)$')
  return moment and math.max(0, tonumber(moment) - now) or tonumber(text)
end

-- Parses the `groups` arguments of tasks/enqueue from `values`, starting at index `at`. To avoid
-- copying its tasks, each group points into `values`: from index `group.first` to `group.last`,
-- `group.values` holds ID, arguments, ID, arguments, and so on.
local function read_groups(values, at, is_enqueue)
  local FIELDS = 9
  local groups = {}
  while at <= #values do
    local spec, queue, list, delay, expires_ms, total_ms, unique, reply_to, amount =
      unpack(values, at, at + FIELDS - 1)
    local group = {
      spec = spec,
      queue = queue,
      list = list,
      delay = delay,
      delay_ms = delay_of(delay),
      expires_ms = tonumber(expires_ms),
      total_ms = tonumber(total_ms),
      unique = string.sub(unique, 1, LENGTH.UNIQUE_DIGEST),
      mode = string.sub(unique, LENGTH.UNIQUE_DIGEST + 1, LENGTH.UNIQUE_DIGEST + 1),
      reply_to = reply_to,
      is_enqueue = is_enqueue,
      values = values,
      first = at + FIELDS,
      last = at + FIELDS + 2 * tonumber(amount) - 1,
    }
    if #unique > LENGTH.UNIQUE_DIGEST + 1 then group.late_call = string.sub(unique, -LENGTH.ID) end
    if string.find(spec, ' ' .. OPTION.CONTENT_DIGEST .. '=', 1, true) then
      group.digest = string.match(spec, ' ' .. OPTION.CONTENT_DIGEST .. '=(%x+)')
      group.is_provisional = provisional_digest.take(group) ~= nil
    end
    -- If the producer's clock is ahead, the time in the IDs would keep its tasks behind later ones,
    -- so they get Redis's time. The last ID is the latest.
    group.is_ahead = ready_ms_of(values[group.last - 1]) - now > CLOCK.STEP_MIN_MS
    groups[#groups + 1] = group
    at = group.last + 1
  end
  return groups
end

-- Returns the set of IDs whose tasks have already ended and been deleted; see tasks/lib/mark_gone.
local function find_gone(groups)
  local gone = {}
  if redis.call('EXISTS', KEYS[1] .. 'gone') == 0 then return gone end
  local fields_by_key, ids_by_key = {}, {}
  for _, group in ipairs(groups) do
    -- Skip caller-chosen IDs, which may have been reused for a different task. tasks/lib/given_id
    -- checks those.
    if not group.digest then
      for at = group.first, group.last, 2 do
        local key, field = gone_marker(group.values[at])
        fields_by_key[key] = fields_by_key[key] or {}
        ids_by_key[key] = ids_by_key[key] or {}
        table.insert(fields_by_key[key], field)
        table.insert(ids_by_key[key], group.values[at])
      end
    end
  end
  for key, fields in pairs(fields_by_key) do
    for i, marker in ipairs(redis.call('HMGET', key, unpack(fields))) do
      if marker then gone[ids_by_key[key][i]] = true end
    end
  end
  return gone
end

-- Returns the set of task IDs in `groups` that an earlier call has already created. This happens
-- when a client retries after a lost reply.
local function find_existing(groups)
  local existing = find_gone(groups)
  for _, group in ipairs(groups) do
    for at = group.first, group.last, 2 do
      local id = group.values[at]
      existing[id] = existing[id] or redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1
    end
  end
  return existing
end

local function add_record(group, id, args)
  local body = args
  if #args > LENGTH.INLINE_MAX then
    large_args[#large_args + 1] = KEYS[1] .. 'p:' .. id
    large_args[#large_args + 1] = args
    body = '@'
  end
  local status = group.delay_ms > 0 and STATE.SCHEDULED .. '1' or STATE.READY .. '1'
  if group.reply_to ~= '' or group.ordered_key or group.is_ahead then
    local since = group.is_ahead and now_text or '0'
    local reply_to = group.reply_to ~= '' and group.reply_to or '-'
    local flags = group.ordered_key and FLAG.HAS_PLACE or FLAG.NONE
    status = status .. ' 0 0 0 ' .. since .. ' - ' .. reply_to .. ' ' .. flags
  end
  local at = #new_records
  new_records[at + 1] = KEYS[1] .. 't:' .. id
  new_records[at + 2] = status .. '\n' .. group.stored_spec .. '\n' .. body
  group.ids[#group.ids + 1] = id
  group.bytes = group.bytes + #group.stored_spec + 1 + #args
  handled[id] = group.digest or true
end

-- Detects the retry of an enqueue that has a UNIQUE_MODE. Returns the ENQUEUED status of the
-- original call, or nil if this call is not a retry. An undetected retry could overwrite the
-- arguments of a newer enqueue; see tasks/lib/unique_keys.
local function status_of_repeat(group, id)
  local record, receipt =
    unpack(redis.call('MGET', KEYS[1] .. 't:' .. id, KEYS[1] .. 'replaced:' .. id))
  if record then return ENQUEUED.CREATED end
  if not receipt or string.sub(receipt, LENGTH.ID + 1) ~= (group.digest or '') then return nil end
  return ENQUEUED.DUPLICATE .. string.sub(receipt, 1, LENGTH.ID)
end

-- Returns the ENQUEUED status for a task ID that was already enqueued, in this call or an earlier
-- call. Returns nil for a new ID.
local function status_if_known(group, id, args, existing)
  if handled[id] then
    local differs = group.digest and handled[id] ~= group.digest
    return differs and ENQUEUED.ID_CONFLICT or ENQUEUED.CREATED
  end
  if group.digest then
    local is_same = is_same_request(id, group.digest, group.spec, args)
    if is_same ~= nil then return is_same and ENQUEUED.CREATED or ENQUEUED.ID_CONFLICT end
  end
  if existing and existing[id] then return ENQUEUED.CREATED end
  return group.mode ~= '' and status_of_repeat(group, id) or nil
end

-- Returns a success reply if an earlier copy of this call already created all the tasks, or nil.
-- Check this before rejecting a call, or the caller would wrongly assume that nothing was enqueued.
local function reply_if_created(groups)
  local existing = find_existing(groups)
  local statuses = { 'ok' }
  handled = {}
  for _, group in ipairs(groups) do
    for at = group.first, group.last, 2 do
      local status = status_if_known(group, group.values[at], group.values[at + 1], existing)
      if not status or status == ENQUEUED.ID_CONFLICT then return nil end
      statuses[#statuses + 1] = status
    end
  end
  return statuses
end

-- Buffers a new task's record for writing, unless the task already exists or is rejected. Returns
-- the task's ENQUEUED status.
local function collect_task(group, id, args, existing)
  local may_be_known = handled[id] or group.digest or existing or group.mode ~= ''
  local status = may_be_known and status_if_known(group, id, args, existing)
  if status then return status end
  status = admit(group, id, #group.spec + 1 + #args, args)
  if not status then
    add_record(group, id, args)
    return ENQUEUED.CREATED
  end
  if status == ENQUEUED.SHED then
    handled[id] = group.digest or true
  elseif status ~= ENQUEUED.NO_ROOM and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then
    -- This call is a retry, and the original call created the task. Report success, even though the
    -- task's unique key or ordered limit would reject it now.
    return ENQUEUED.CREATED
  end
  return status
end

-- Decides which tasks are accepted, and buffers their records and ENQUEUED statuses. Any earlier
-- buffers are discarded. Returns the name of a queue that is full, or nil.
local function collect_all(groups, mode, room_maker, existing)
  begin_admission(mode, room_maker)
  new_records = {}
  large_args = {}
  reply = { 'ok' }
  handled = {}
  local full = nil
  for _, group in ipairs(groups) do
    group.ids = {}
    group.bytes = 0
    for at = group.first, group.last, 2 do
      local status = collect_task(group, group.values[at], group.values[at + 1], existing)
      if status == ENQUEUED.NO_ROOM then full = full or group.queue end
      reply[#reply + 1] = status
    end
  end
  return full
end

-- Makes new tasks wait their turn under a limit that runs tasks in order. It applies to `group.ids`
-- from index `first` on. This duplicates add_waiting in limits/lib/limit_state, which needs the
-- parsed record of each task.
local function hold_back_from(group, first, subject)
  local is_strict = get_queue_settings(group.queue).strict
  local members = {}
  for i = first, #group.ids do
    local id = group.ids[i]
    members[#members + 1] = comparable_rank(id, group.list, is_strict)
    members[#members + 1] = id
    add_event(id, 'waiting-for-limit', subject, group.ordered_key)
  end
  redis.call('ZADD', KEYS[1] .. 'limit-waiting:' .. group.ordered_key, unpack(members))
  redis.call('SADD', KEYS[1] .. 'limits-with-waiting', group.ordered_key)
  change_counter(group.queue, 'parked', #members / 2)
end

-- Appends new tasks to their ordered limiter, which runs its tasks one after another. Only the
-- limiter's first task goes to a ready list. `subject` holds the task fields for the events.
local function queue_in_order(group, subject)
  local had_no_tasks = append_places(group.ordered_key, group.ids) == 0
  if group.delay_ms > 0 then return end
  if had_no_tasks then push_ready(group.queue, group.list, { group.ids[1] }) end
  local first_waiting = had_no_tasks and 2 or 1
  if first_waiting <= #group.ids then hold_back_from(group, first_waiting, subject) end
end

-- Returns the ready list entries of a group's new tasks.
local function ready_entries(group)
  if not group.is_ahead then return group.ids end
  local entries, stamp = {}, encode_ms(now)
  for i, id in ipairs(group.ids) do
    entries[i] = id .. stamp
  end
  return entries
end

-- Puts a group's new tasks into their ready list, or into ZSET due if they are delayed. Also
-- updates the queue's counters and adds the events.
local function queue_group(group)
  local amount = #group.ids
  if amount == 0 then return end
  if group.move_to_declared_queue then group.move_to_declared_queue() end
  local delayed = group.delay_ms > 0
  set_timers(group)
  if not delayed and not group.ordered_key then
    push_ready(group.queue, group.list, ready_entries(group))
  end
  change_counter(group.queue, delayed and 'scheduled' or 'ready', amount)
  change_counter(group.queue, 'bytes', group.bytes)
  change_counter(group.queue, 'enqueued', amount)
  local name = string.match(group.spec, '^[^ ]+ ([^ ]+)')
  local task = { version = 1, fence = '0', queue = group.queue, name = name }
  local what = delayed and 'scheduled' or 'ready'
  for _, id in ipairs(group.ids) do
    add_event(id, what, task)
  end
  if group.ordered_key then queue_in_order(group, task) end
  if string.find(group.spec, ' ' .. OPTION.JOB .. '=', 1, true) then
    join_job(group.spec, group.ids)
  end
end

-- Returns whether the tasks of two groups can enter their queue as one group.
local function are_alike(group, other)
  return group.spec == other.spec
    and group.stored_spec == other.stored_spec
    and group.digest == other.digest
    and group.is_ahead == other.is_ahead
    and group.delay == other.delay
    and group.expires_ms == other.expires_ms
    and group.total_ms == other.total_ms
end

-- Returns the groups to queue. If task names or ordered keys alternate, each group has one task. So
-- a group is joined with the last one of its ready list or ordered key, which keeps their order.
local function join_groups(groups)
  if #groups == 1 then return groups end
  local joined, last_in_line = {}, {}
  for _, group in ipairs(groups) do
    local list = group.queue .. ' ' .. group.list
    local line = group.ordered_key or list
    local last = last_in_line[line]
    if last and are_alike(group, last) then
      for _, id in ipairs(group.ids) do
        last.ids[#last.ids + 1] = id
      end
      last.bytes = last.bytes + group.bytes
      group.ids = {}
    elseif #group.ids > 0 then
      last_in_line[list] = nil -- The first task of an ordered key enters the ready list too.
      last_in_line[line] = group
      -- A declaration may move the group to any other list.
      if group.move_to_declared_queue then last_in_line = {} end
      joined[#joined + 1] = group
    end
  end
  return joined
end

-- Sets `group.stored_spec` to the queue, task name and options that will be stored. These are what
-- the client sent, plus any options that a worker has declared but the client did not know yet.
--
-- Such a declaration may name a different queue. This function therefore also defines
-- `group.move_to_declared_queue`, which moves the tasks there later. Capacity is checked before the
-- move, because the client can wait for room only in the queue that it asked for.
local function choose_stored_spec(group)
  group.stored_spec = group.spec
  if not string.find(group.spec, ' ' .. OPTION.UNDECLARED .. '=', 1, true) then return end
  local task_name = string.match(group.spec, '^[^ ]+ ([^ ]+)')
  if redis.call('EXISTS', KEYS[1] .. 'declaration:' .. task_name) == 0 then return end
  local spec = declared_spec(group.spec, read_declarations(task_name))
  if not spec then return end
  group.stored_spec = spec

  function group.move_to_declared_queue()
    local task = parse_record(STATE.READY .. '1\n' .. spec .. '\n')
    group.queue = task.queue
    group.list = ready_list_of(task)
    group.expires_ms = tonumber(option(task, OPTION.QUEUE_TIMEOUT) or 0)
    group.total_ms = tonumber(option(task, OPTION.TOTAL_TIMEOUT) or 0)
    for _, id in ipairs(group.ids) do
      add_event(id, 'declared', task)
    end
  end
end

-- Stores the enqueue's delay and UNIQUE_MODE among the task's options. They are needed to handle
-- later enqueues with the same unique key.
local function note_call_in_spec(group)
  local delay = group.delay ~= '0' and ' ' .. OPTION.DELAY .. '=' .. group.delay or ''
  local mode = group.mode ~= '' and ' ' .. OPTION.UNIQUE_MODE .. '=' .. group.mode or ''
  group.stored_spec = group.stored_spec .. delay .. mode
end

local function write_groups(groups, mode, room_maker)
  -- A retried call is normally detected when MSETNX finds that its tasks exist. Check earlier in
  -- two cases:
  -- - The call may shed other tasks. That happens before MSETNX, so a retry would shed them
  --   needlessly.
  -- - Some of its tasks have already ended and been deleted, so MSETNX would create them again.
  local must_look_first = room_maker or next(find_gone(groups))
  local full = collect_all(groups, mode, room_maker, must_look_first and find_existing(groups))
  -- If the queue is full, try again without the tasks that already exist. This call may be a retry,
  -- and the queue may be full of the very tasks that the original call created.
  if full and not room_maker then full = collect_all(groups, mode, nil, find_existing(groups)) end
  local rejection = full and reject_or_wait(full)
  if rejection then return rejection end
  -- This shard's share of the queue is full, though other shards may have room. "reject" is all or
  -- nothing, so create no task and report NO_ROOM for each.
  if full and rejects_when_full() then
    for at = 2, #reply do
      reply[at] = ENQUEUED.NO_ROOM
    end
    return reply
  end
  -- MSETNX fails if any of the tasks exists. Only then is each ID checked individually.
  if #new_records > 0 and redis.call('MSETNX', unpack(new_records)) == 0 then
    collect_all(groups, mode, room_maker, find_existing(groups))
    if #new_records > 0 then redis.call('MSET', unpack(new_records)) end
  end
  written = true
  if #large_args > 0 then redis.call('MSET', unpack(large_args)) end
  for _, group in ipairs(join_groups(groups)) do
    queue_group(group)
    keep_budgets(group.stored_spec, group.ids)
  end
  write_admissions()
  write_counters()
  write_events()
  return reply
end

-- Removes the new tasks after a command failed midway, for example on a key of the wrong type.
local function undo(groups)
  for _, group in ipairs(written and groups or {}) do
    local list = KEYS[1] .. 'ready:' .. group.queue .. ':' .. group.list
    local entries = ready_entries(group)
    for i, id in ipairs(group.ids) do
      redis.pcall('LREM', list, -1, entries[i])
      redis.pcall('ZREM', KEYS[1] .. 'due', id, DUE.QUEUE_TIMEOUT .. id, DUE.TOTAL_TIMEOUT .. id)
      redis.call('UNLINK', KEYS[1] .. 't:' .. id, KEYS[1] .. 'p:' .. id)
      if group.ordered_key then
        redis.pcall('ZREM', KEYS[1] .. 'limit-order:' .. group.ordered_key, id)
        redis.pcall('ZREM', KEYS[1] .. 'limit-waiting:' .. group.ordered_key, id)
      end
    end
    if redis.call('EXISTS', list) == 0 then
      redis.pcall('ZREM', KEYS[1] .. 'ready-index:' .. group.queue, group.list)
      local marker_key = KEYS[1] .. 'marker:' .. group.queue .. ':' .. route_of(group.list)
      redis.pcall('ZREMRANGEBYRANK', marker_key, 0, -1)
    end
  end
end

-- Creates the tasks, and returns the reply for tasks/enqueue. `mode` says what to do if a queue is
-- full, like that script's `on_full` argument. To drop less urgent tasks from a full queue, pass
-- shed_for_room (tasks/lib/shed) as `room_maker`.
local function create_tasks(mode, groups, room_maker)
  for _, group in ipairs(groups) do
    choose_stored_spec(group)
    if group.unique ~= '' then note_call_in_spec(group) end
    prepare_candidate(group)
  end
  written = false
  local success, answer = pcall(write_groups, groups, mode, room_maker)
  if success then
    for _, group in ipairs(written and groups or {}) do
      if group.is_provisional then provisional_digest.remember(group.ids, group.digest) end
    end
    return answer
  end
  undo(groups)
  -- Raise the error, unless an earlier copy of this call has already created all the tasks. Such a
  -- retry must report success, even if its own write failed because Redis is now out of memory.
  return not written and reply_if_created(groups) or error(answer, 0)
end

return {
  read_groups = read_groups,
  reply_if_created = reply_if_created,
  create_tasks = create_tasks,
}
