--[[
tasks/lib/create_tasks: creates tasks from requests.

A script reads its arguments with read_groups, and passes them to create_tasks. A group is a run of
tasks that differ only in id and arguments. tasks/enqueue describes the arguments and the result.

The records are first collected in memory, and then written with one MSETNX. If that finds an
existing task, as in a call that is repeated, they are collected again without those that exist.

A shard that has only a share of a queue's bounds does not know whether the queue is full. It
neither rejects nor sheds, but answers "-", until the caller has asked the other shards and passes
reject-now or shed-now.
]]
--- @include lib/event
--- @include tasks/lib/ready_lists
--- @include tasks/lib/routes
--- @include tasks/lib/given_id
--- @include lib/clock
--- @include tasks/lib/queue
-- The parameters of create_tasks.
local on_full, has_asked_other_shards, make_room
-- What collect_all has gathered.
local new_records, large_args -- keys and values for MSET
local room_left -- by queue, see room_in
local reply
local handled -- id -> the digest of its content, or true
local new_args -- newer arguments for tasks that wait
-- What has to be undone after an error.
local written = false
local taken_keys = {} -- unique key -> the id for which this call has taken it

-- Returns the milliseconds until "@<moment>", or those that the text gives.
local function delay_of(text)
  local moment = string.match(text, '^@(%d+)$')
  return moment and math.max(0, tonumber(moment) - now) or tonumber(text)
end

-- Returns the groups in a list of arguments, from the index `at` on. Ids and arguments are not
-- copied: they alternate in `group.values`, from `group.first` to `group.last`.
local function read_groups(values, at)
  local FIELDS = 10
  local groups = {}
  while at <= #values do
    local spec, queue, list, delay, expires_ms, total_ms, unique, unique_ms, mailbox, amount =
      unpack(values, at, at + FIELDS - 1)
    local group = {
      spec = spec,
      queue = queue,
      list = list,
      delay_ms = delay_of(delay),
      expires_ms = tonumber(expires_ms),
      total_ms = tonumber(total_ms),
      unique = string.sub(unique, 1, LENGTH.UNIQUE_DIGEST),
      mode = string.sub(unique, LENGTH.UNIQUE_DIGEST + 1),
      unique_ms = unique_ms,
      mailbox = mailbox,
      values = values,
      first = at + FIELDS,
      last = at + FIELDS + 2 * tonumber(amount) - 1,
    }
    if string.find(spec, ' ' .. OPTION.CONTENT_DIGEST .. '=', 1, true) then
      group.digest = string.match(spec, ' ' .. OPTION.CONTENT_DIGEST .. '=(%x+)')
    end
    groups[#groups + 1] = group
    at = group.last + 1
  end
  return groups
end

-- Returns which of the tasks were created by an earlier call whose reply was lost.
local function find_existing(groups)
  local existing = {}
  for _, group in ipairs(groups) do
    for at = group.first, group.last, 2 do
      local id = group.values[at]
      local record_key = KEYS[1] .. 't:' .. id
      -- Only tasks/lib/given_id can tell whether an id that the caller has chosen was for this task.
      local gone_key = group.digest and record_key or KEYS[1] .. 'gone:' .. id
      existing[id] = redis.call('EXISTS', record_key, gone_key) > 0
    end
  end
  return existing
end

-- Returns whether MSETNX would notice a repeat too late, after tasks were shed for it; or not at
-- all, because a record has gone already (tasks/lib/mark_gone).
local function must_look_first(groups)
  if make_room then return true end
  if redis.call('EXISTS', KEYS[1] .. 'gone') == 0 then return false end
  local keys = {}
  for _, group in ipairs(groups) do
    for at = group.first, group.last, 2 do
      keys[#keys + 1] = KEYS[1] .. 'gone:' .. group.values[at]
    end
  end
  return redis.call('EXISTS', unpack(keys)) > 0
end

-- Returns the reply for a call that is refused now, if an earlier copy has created all its tasks.
-- Otherwise the caller would take them for not enqueued.
local function reply_if_created(groups)
  local existing = find_existing(groups)
  local statuses = { 'ok' }
  for _, group in ipairs(groups) do
    for at = group.first, group.last, 2 do
      local id = group.values[at]
      local is_created = existing[id]
      if group.digest then
        is_created = is_same_request(id, group.digest, group.spec, group.values[at + 1])
      end
      if not is_created then return nil end
      statuses[#statuses + 1] = ENQUEUED.CREATED
    end
  end
  return statuses
end

-- Returns how many more tasks and bytes a queue takes, less what this call has added; false: no
-- limit.
local function room_in(queue)
  local left = room_left[queue]
  if left ~= nil then return left end
  local settings = get_queue_settings(queue)
  left = false
  if settings.bounded then
    --- @include shards/lib/backlog_share
    local tasks, bytes = backlog_of(queue)
    local share = get_share(queue)
    local bounds = share or { tasks = settings.high, bytes = settings.max_bytes }
    left = {
      tasks = settings.high > 0 and bounds.tasks - tasks or math.huge,
      bytes = settings.max_bytes > 0 and bounds.bytes - bytes or math.huge,
      may_grow = share and not has_asked_other_shards,
    }
  end
  room_left[queue] = left
  return left
end

-- For unique keys whose newer request replaces arguments; made on first use, as
-- limits/lib/limit_state is.
local replacements_module = nil

local function get_replacements()
  if replacements_module then return replacements_module end
  local replacements = {}
  replacements_module = replacements

  local function take_unique_key(group, key, id)
    redis.call('SET', key, id)
    if group.unique_ms ~= '0' then redis.call('PEXPIRE', key, group.unique_ms) end
    taken_keys[key] = id
  end

  -- Such a task would go on from what it has done for its old arguments.
  local function has_stored_progress(id)
    return redis.call('EXISTS', KEYS[1] .. 'journal:' .. id, KEYS[1] .. 'checkpoint:' .. id) > 0
  end

  -- As find_unique_holder below, for modes in which the newer arguments count while the holder
  -- waits.
  function replacements.find_holder(group, id, args, key, holder)
    local text = taken_keys[key] and STATE.READY or redis.call('MGET', KEYS[1] .. 't:' .. holder)[1]
    local state = text and string.sub(text, 1, 1)
    local is_pending = state
      and string.find(STATE.READY .. STATE.SCHEDULED .. STATE.WAITING, state, 1, true)
    if is_pending and not has_stored_progress(holder) then
      new_args[#new_args + 1] = { holder = holder, args = args, group = group, key = key }
      return holder
    end
    if group.mode == UNIQUE_MODE.REPLACE and (state or group.unique_ms ~= '0') then
      return holder
    end
    take_unique_key(group, key, id)
    return nil
  end

  -- Restarts the delay of a debounced task, at most until its key expires.
  local function restart_delay(change)
    local group = change.group
    local left_ms = redis.call('PTTL', change.key)
    local at = now + (left_ms > 0 and math.min(group.delay_ms, left_ms) or group.delay_ms)
    redis.call('ZADD', KEYS[1] .. 'due', 'XX', at, change.holder)
    if group.expires_ms > 0 then
      redis.call(
        'ZADD',
        KEYS[1] .. 'due',
        'XX',
        at + group.expires_ms,
        DUE.QUEUE_TIMEOUT .. change.holder
      )
    end
  end

  -- Gives the holder of a unique key the arguments of a newer request.
  function replacements.replace_args(change)
    local key = KEYS[1] .. 't:' .. change.holder
    local large = KEYS[1] .. 'p:' .. change.holder
    local status, spec, body, outcome =
      string.match(redis.call('GET', key) or '', '^([^\n]+)\n([^\n]+)\n([^\n]*)(.*)$')
    if not status then return end
    local state, version, rest = string.match(status, '^(%l)(%d+)(.*)$')
    local is_large = #change.args > LENGTH.INLINE_MAX
    local old_bytes = body == '@' and redis.call('STRLEN', large) or #body
    if is_large then
      redis.call('SET', large, change.args)
    elseif body == '@' then
      redis.call('UNLINK', large)
    end
    status = string.format('%s%d%s', state, version + 1, rest)
    redis.call(
      'SET',
      key,
      status .. '\n' .. spec .. '\n' .. (is_large and '@' or change.args) .. outcome
    )
    local queue, name = string.match(spec, '^([^ ]+) ([^ ]+)')
    if state ~= STATE.WAITING then change_counter(queue, 'bytes', #change.args - old_bytes) end
    if state == STATE.SCHEDULED and change.group.mode == UNIQUE_MODE.DEBOUNCE then
      restart_delay(change)
    end
    add_event(
      change.holder,
      'replaced',
      { version = version + 1, fence = '0', queue = queue, name = name }
    )
  end

  return replacements
end

-- Returns the id that holds the unique key, or nil when this task now does.
local function find_unique_holder(group, id, args)
  local key = KEYS[1] .. 'unique:' .. group.unique
  local lasting = group.unique_ms ~= '0'
  if redis.call('SET', key, id, 'NX') then
    if lasting then redis.call('PEXPIRE', key, group.unique_ms) end
    taken_keys[key] = id
    return nil
  end
  local holder = redis.call('GET', key)
  if holder == id then return nil end
  if group.mode ~= '' then return get_replacements().find_holder(group, id, args, key, holder) end
  -- the holder of a key that this call took has no record yet
  if lasting or taken_keys[key] or redis.call('EXISTS', KEYS[1] .. 't:' .. holder) == 1 then
    return holder
  end
  redis.call('SET', key, id)
  taken_keys[key] = id
  return nil
end

-- Releases the unique keys that were taken for `id`, or without one all of them.
local function release_unique_keys(id)
  for key, taker in pairs(taken_keys) do
    if not id or taker == id then
      redis.call('DEL', key)
      taken_keys[key] = nil
    end
  end
end

local function add_record(group, id, args, size)
  local body = args
  if #args > LENGTH.INLINE_MAX then
    large_args[#large_args + 1] = KEYS[1] .. 'p:' .. id
    large_args[#large_args + 1] = args
    body = '@'
  end
  local status = group.delay_ms > 0 and STATE.SCHEDULED .. '1' or STATE.READY .. '1'
  if group.mailbox ~= '' or group.ordered_key then
    local mailbox = group.mailbox ~= '' and group.mailbox or '-'
    local flags = group.ordered_key and FLAG.HAS_PLACE or FLAG.NONE
    status = status .. ' 0 0 0 0 - ' .. mailbox .. ' ' .. flags
  end
  local at = #new_records
  new_records[at + 1] = KEYS[1] .. 't:' .. id
  new_records[at + 2] = status .. '\n' .. group.stored_spec .. '\n' .. body
  group.ids[#group.ids + 1] = id
  group.bytes = group.bytes + size
  handled[id] = group.digest or true
end

-- Returns the status of a task that this call or an earlier one has seen; nil for a new one.
local function status_if_known(group, id, args, existing)
  if handled[id] then
    local differs = group.digest and handled[id] ~= group.digest
    return differs and ENQUEUED.ID_CONFLICT or ENQUEUED.CREATED
  end
  if group.digest then
    local is_same = is_same_request(id, group.digest, group.spec, args)
    if is_same ~= nil then return is_same and ENQUEUED.CREATED or ENQUEUED.ID_CONFLICT end
  end
  if existing and existing[id] then
    if group.unique ~= '' then release_unique_keys(id) end
    return ENQUEUED.CREATED
  end
  return nil
end

-- Takes a task's room from what is `left` in a bounded queue. Returns a status if there is none.
local function take_room(group, id, args, left, size)
  if left.tasks < 1 or left.bytes < size then
    if not make_room or left.may_grow then return ENQUEUED.NO_ROOM end
    local refusal = make_room(group, id, args, left, size)
    if refusal == ENQUEUED.SHED then handled[id] = group.digest or true end
    if refusal then return refusal end
  end
  left.tasks = left.tasks - 1
  left.bytes = left.bytes - size
  return nil
end

-- Collects the record of a task, unless the task is known or refused. Returns its status.
local function collect_task(group, id, args, existing)
  local may_be_known = handled[id] or group.digest or existing
  local status = may_be_known and status_if_known(group, id, args, existing)
  if status then return status end
  if group.order_refusal then
    -- A call whose reply was lost may have created it, before the limit became ordered.
    if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then return ENQUEUED.CREATED end
    return ENQUEUED.CANNOT_ORDER .. group.order_refusal
  end

  local size = #group.spec + 1 + #args
  local left = on_full ~= 'force' and room_in(group.queue)
  local refusal = left and take_room(group, id, args, left, size)
  if refusal then return refusal end

  local holder = group.unique ~= '' and find_unique_holder(group, id, args)
  if holder then
    -- This task may have held the key in a call whose reply was lost, and have ended since.
    if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 then return ENQUEUED.CREATED end
    return ENQUEUED.DUPLICATE .. holder
  end
  add_record(group, id, args, size)
  return ENQUEUED.CREATED
end

-- Collects all records and statuses anew. Returns the name of a queue that is full, or nil.
local function collect_all(groups, existing)
  new_records = {}
  large_args = {}
  room_left = {}
  reply = { 'ok' }
  handled = {}
  new_args = {}
  local full = nil
  for _, group in ipairs(groups) do
    group.ids = {}
    group.bytes = 0
    for at = group.first, group.last, 2 do
      local status = collect_task(group, group.values[at], group.values[at + 1], existing)
      if status == ENQUEUED.NO_ROOM then full = group.queue end
      reply[#reply + 1] = status
    end
  end
  return full
end

local function set_timers(group)
  local due = {}
  local function add_timer(ms, member)
    due[#due + 1] = string.format('%d', now + ms)
    due[#due + 1] = member
  end
  for _, id in ipairs(group.ids) do
    if group.delay_ms > 0 then add_timer(group.delay_ms, id) end
    if group.expires_ms > 0 then
      add_timer(group.delay_ms + group.expires_ms, DUE.QUEUE_TIMEOUT .. id)
    end
    if group.total_ms > 0 then add_timer(group.total_ms, DUE.TOTAL_TIMEOUT .. id) end
  end
  redis.call('ZADD', KEYS[1] .. 'due', unpack(due))
  if group.delay_ms <= 0 then return end
  -- a worker must learn that something is due earlier now
  local first = redis.call('ZRANGE', KEYS[1] .. 'due', 0, 0)[1]
  if string.sub(first, -LENGTH.ID) == group.ids[1] then
    wake_workers(group.queue, group.list, 1, true)
  end
end

-- Puts the new tasks of a group into their ready list or into ZSET due, and counts them.
local function queue_group(group)
  local amount = #group.ids
  if amount == 0 then return end
  if group.move_to_declared_queue then group.move_to_declared_queue() end
  if group.mode == UNIQUE_MODE.KEEP_LAST then
    -- The task waits for a running holder through this limit, see limits/lib/limit_state.
    local ONE_AT_ONCE = '0 0 0 '
      .. LIMIT_WINDOW.BUCKET
      .. ' 1 '
      .. LIMIT_POLICY.QUEUE
      .. ' 0 0 {"concurrency":1}'
    redis.call('HSETNX', KEYS[1] .. 'limits', 'once', ONE_AT_ONCE)
  end
  local delayed = group.delay_ms > 0
  if math.max(group.delay_ms, group.expires_ms, group.total_ms) > 0 then set_timers(group) end
  if not delayed and not group.ordered_key then push_ready(group.queue, group.list, group.ids) end
  change_counter(group.queue, delayed and 'scheduled' or 'ready', amount)
  change_counter(group.queue, 'bytes', group.bytes)
  change_counter(group.queue, 'enqueued', amount)
  local name = string.match(group.spec, '^[^ ]+ ([^ ]+)')
  local task = { version = 1, fence = '0', queue = group.queue, name = name }
  local what = delayed and 'scheduled' or 'ready'
  for _, id in ipairs(group.ids) do
    add_event(id, what, task)
  end
  if group.ordered_key then group.queue_in_order(task) end
  if string.find(group.list, '@', 1, true) then
    register_route(group.queue, route_of(group.list))
  end
end

local function queue_full_reply(name)
  release_unique_keys()
  local settings = get_queue_settings(name)
  local tasks, bytes = backlog_of(name)
  return { 'full', name, tasks, settings.high, bytes, settings.max_bytes }
end

-- Sets `group.stored_spec`. It differs from the spec if a worker has declared the name, but the
-- caller did not know that yet. Then this also sets `group.move_to_declared_queue`. Room is checked
-- before that move, in the queue that the caller has named, because only there can it wait for room.
local function choose_stored_spec(group)
  group.stored_spec = group.spec
  if not string.find(group.spec, ' ' .. OPTION.UNDECLARED .. '=', 1, true) then return end
  local task_name = string.match(group.spec, '^[^ ]+ ([^ ]+)')
  if redis.call('EXISTS', KEYS[1] .. 'declaration:' .. task_name) == 0 then return end
  --- @include catalog/lib/declared_spec
  --- @include tasks/lib/make_ready
  --- @include tasks/lib/record
  local spec, detail = declared_spec(group.spec, read_declarations(task_name))
  if not spec then return end
  group.stored_spec = spec

  function group.move_to_declared_queue()
    local task = parse_record(STATE.READY .. '1\n' .. spec .. '\n')
    group.queue = task.queue
    group.list = ready_list_of(task)
    group.expires_ms = tonumber(option(task, OPTION.QUEUE_TIMEOUT) or 0)
    group.total_ms = tonumber(option(task, OPTION.TOTAL_TIMEOUT) or 0)
    group.bytes = group.bytes + #group.ids * (#spec - #group.spec)
    for _, id in ipairs(group.ids) do
      add_event(id, 'declared', task, detail)
    end
  end
end

-- For a group that names limits. If one is ordered, this sets `group.order_refusal`, or else
-- `group.ordered_key` and `group.queue_in_order`.
local function choose_ordered_key(group)
  if redis.call('EXISTS', KEYS[1] .. 'ordered-limits') == 0 then return end
  --- @include limits/lib/append_places
  --- @include limits/lib/ordered_keys
  --- @include limits/lib/comparable_rank
  local keys = find_ordered_keys(group.stored_spec)
  if #keys == 0 then return end
  group.order_refusal = find_order_refusal(group.stored_spec, keys)
  if group.order_refusal then return end
  group.ordered_key = keys[1]

  -- Lets the new tasks from an index on wait for their key. It writes what add_waiting of
  -- limits/lib/limit_state writes, which would be costly to include for each group.
  local function hold_back_from(first, task)
    local is_strict = get_queue_settings(group.queue).strict
    local members = {}
    for i = first, #group.ids do
      local id = group.ids[i]
      members[#members + 1] = comparable_rank(id, group.list, is_strict)
      members[#members + 1] = id
      add_event(id, 'waiting-for-limit', task, group.ordered_key)
    end
    redis.call('ZADD', KEYS[1] .. 'limit-waiting:' .. group.ordered_key, unpack(members))
    redis.call('SADD', KEYS[1] .. 'limits-with-waiting', group.ordered_key)
    change_counter(group.queue, 'parked', #members / 2)
  end

  -- Gives the new tasks their places. Only one with nothing before it goes to its ready list.
  function group.queue_in_order(task)
    local had_no_tasks = append_places(group.ordered_key, group.ids) == 0
    if group.delay_ms > 0 then return end
    if had_no_tasks then push_ready(group.queue, group.list, { group.ids[1] }) end
    local first_waiting = had_no_tasks and 2 or 1
    if first_waiting <= #group.ids then hold_back_from(first_waiting, task) end
  end
end

local function write_groups(groups)
  local full = collect_all(groups, must_look_first(groups) and find_existing(groups))
  -- these tasks themselves may fill the queue, created by a call whose reply was lost
  if full and not make_room then full = collect_all(groups, find_existing(groups)) end
  if full and on_full == 'reject' then
    if not room_left[full].may_grow then return queue_full_reply(full) end
    release_unique_keys()
    for at = 2, #reply do
      reply[at] = ENQUEUED.NO_ROOM
    end
    return reply
  end
  -- one write for all, which fails if any of them exists; only then it is checked which
  if #new_records > 0 and redis.call('MSETNX', unpack(new_records)) == 0 then
    collect_all(groups, find_existing(groups))
    if #new_records > 0 then redis.call('MSET', unpack(new_records)) end
  end
  written = true
  if #large_args > 0 then redis.call('MSET', unpack(large_args)) end
  if full then redis.call('HSET', KEYS[1] .. 'queue:' .. full, 'wanted', now) end
  for _, group in ipairs(groups) do
    queue_group(group)
  end
  for _, change in ipairs(new_args) do
    get_replacements().replace_args(change)
  end
  write_counters()
  write_events()
  return reply
end

-- Somebody else's key was in the way half-way through: removes all that was written.
local function undo(groups)
  release_unique_keys()
  for _, group in ipairs(written and groups or {}) do
    local list = KEYS[1] .. 'ready:' .. group.queue .. ':' .. group.list
    for _, id in ipairs(group.ids) do
      redis.pcall('LREM', list, -1, id)
      redis.pcall('ZREM', KEYS[1] .. 'due', id, DUE.QUEUE_TIMEOUT .. id, DUE.TOTAL_TIMEOUT .. id)
      redis.call('UNLINK', KEYS[1] .. 't:' .. id, KEYS[1] .. 'p:' .. id)
      if group.ordered_key then
        redis.pcall('ZREM', KEYS[1] .. 'limit-order:' .. group.ordered_key, id)
        redis.pcall('ZREM', KEYS[1] .. 'limit-waiting:' .. group.ordered_key, id)
      end
    end
    if redis.call('EXISTS', list) == 0 then
      redis.pcall('ZREM', KEYS[1] .. 'ready-index:' .. group.queue, group.list)
      redis.pcall(
        'ZREMRANGEBYRANK',
        KEYS[1] .. 'marker:' .. group.queue .. ':' .. route_of(group.list),
        0,
        -1
      )
    end
  end
end

-- Creates the tasks, and returns the reply of tasks/enqueue. `mode` is its argument on_full.
-- `room_maker` is nil, or shed_for_room of tasks/lib/shed.
local function create_tasks(mode, groups, room_maker)
  on_full = string.match(mode, '^%l*')
  has_asked_other_shards = string.find(mode, '-now', 1, true) ~= nil
  make_room = room_maker
  for _, group in ipairs(groups) do
    choose_stored_spec(group)
    if string.find(group.stored_spec, ' ' .. OPTION.LIMITS .. '=', 1, true) then
      choose_ordered_key(group)
    end
  end
  local success, answer = pcall(write_groups, groups)
  if success then return answer end
  undo(groups)
  return not written and reply_if_created(groups) or error(answer, 0) -- as on a full Redis
end
