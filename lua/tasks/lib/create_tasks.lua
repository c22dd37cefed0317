--[[
tasks/lib/create_tasks: creates tasks from requests.

Shared by tasks/enqueue, tasks/enqueue_shedding and schedules/fire, whose headers describe arguments and results.
`requests_at` is the position of on_full, after which the groups follow. `make_room` is nil, or from tasks/lib/shed.

A shard that has only a share of a queue's bounds does not know whether the queue is full. It neither rejects nor sheds,
but answers "-", until the caller has asked the other shards and passes reject-now or shed-now.
]]
--- @include lib/event
--- @include tasks/lib/ready_lists
--- @include tasks/lib/routes
--- @include lib/sizes
local ONE_AT_ONCE = '0 0 0 b 1 q 0 0 {"concurrency":1}' -- see limits/lib/limit_state
local on_full, when, ignore_read_only = string.match(ARGV[requests_at], '^(%l*)%-?(%l*)(!?)$')
local records, large_args, room_left, reply
local written = false
local handled, taken_keys = {}, {} -- ids that this call has handled -> digest or true; unique keys that it took -> id
local new_args = {} -- newer arguments for tasks that wait
local DIGEST = 22

local function delay_of(text)
  local moment = string.match(text, '^@(%d+)$')
  return moment and math.max(0, tonumber(moment) - now) or tonumber(text)
end

local function read_groups()
  local groups, at = {}, requests_at + 1
  while at <= #ARGV do
    local group = {
      spec = ARGV[at],
      queue = ARGV[at + 1],
      list = ARGV[at + 2],
      delay_ms = delay_of(ARGV[at + 3]),
      expires_ms = tonumber(ARGV[at + 4]),
      total_ms = tonumber(ARGV[at + 5]),
      unique = string.sub(ARGV[at + 6], 1, DIGEST),
      mode = string.sub(ARGV[at + 6], DIGEST + 1),
      unique_ms = ARGV[at + 7],
      mailbox = ARGV[at + 8],
      amount = tonumber(ARGV[at + 9]),
      first = at + 10,
    }
    group.digest = string.find(group.spec, ' I=', 1, true) and string.match(group.spec, ' I=(%x+)')
    groups[#groups + 1] = group
    at = at + 10 + 2 * group.amount
  end
  return groups
end

-- Returns which of the tasks exist, from an earlier call whose reply was lost.
local function find_existing(groups)
  local existing = {}
  for _, group in ipairs(groups) do
    for at = group.first, group.first + 2 * group.amount - 1, 2 do
      existing[ARGV[at]] = redis.call('EXISTS', KEYS[1] .. 't:' .. ARGV[at]) == 1
    end
  end
  return existing
end

-- Returns how many more tasks and bytes a queue takes, less what this call has added; false: no limit.
local function room_in(name)
  local left = room_left[name]
  if left == nil then
    local settings = get_queue_settings(name)
    left = false
    if settings.bounded then
      local tasks, bytes = backlog_of(name)
      --- @include shards/lib/backlog_share
      local share = get_share(name)
      left = {
        tasks = settings.high > 0 and (share and share.tasks or settings.high) - tasks or math.huge,
        bytes = settings.max_bytes > 0 and (share and share.bytes or settings.max_bytes) - bytes
          or math.huge,
        may_grow = share and when ~= 'now',
      }
    end
    room_left[name] = left
  end
  return left
end

-- For unique keys whose newer request replaces arguments; made on first use, as limits/lib/limit_state is.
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

  -- As find_unique_holder below, for modes in which the newer arguments count while the holder waits.
  function replacements.find_holder(group, id, args, key, holder)
    local text = taken_keys[key] and 'q' or redis.call('MGET', KEYS[1] .. 't:' .. holder)[1]
    local state = text and string.sub(text, 1, 1)
    if state and string.find('qdw', state, 1, true) then
      new_args[#new_args + 1] = { holder = holder, args = args, group = group, key = key }
      return holder
    end
    if group.mode == 'r' and (state or group.unique_ms ~= '0') then return holder end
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
    local key, large = KEYS[1] .. 't:' .. change.holder, KEYS[1] .. 'p:' .. change.holder
    local status, spec, body, outcome =
      string.match(redis.call('GET', key) or '', '^([^\n]+)\n([^\n]+)\n([^\n]*)(.*)$')
    if not status then return end
    local state, version, rest = string.match(status, '^(%l)(%d+)(.*)$')
    local is_large = #change.args > INLINE_MAX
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
    if state ~= 'w' then change_counter(queue, 'bytes', #change.args - old_bytes) end
    if state == 'd' and change.group.mode == 'd' then restart_delay(change) end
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
  if #args > INLINE_MAX then
    large_args[#large_args + 1] = KEYS[1] .. 'p:' .. id
    large_args[#large_args + 1] = args
    body = '@'
  end
  local status = (group.delay_ms > 0 and 'd1' or 'q1')
    .. (group.mailbox ~= '' and ' 0 0 0 0 - ' .. group.mailbox .. ' -' or '')
  local at = #records
  records[at + 1] = KEYS[1] .. 't:' .. id
  records[at + 2] = status .. '\n' .. group.spec .. '\n' .. body
  group.ids[#group.ids + 1] = id
  group.bytes = group.bytes + size
  handled[id] = group.digest or true
end

local function create_task(group, id, args, existing)
  if handled[id] then return group.digest and handled[id] ~= group.digest and '?' or '+' end
  if group.digest then
    --- @include tasks/lib/given_id
    local is_same = is_same_request(id, group.digest, group.spec, args)
    if is_same ~= nil then return is_same and '+' or '?' end
  end
  if existing and existing[id] then
    if group.unique ~= '' then release_unique_keys(id) end
    return '+'
  end
  local size = #group.spec + 1 + #args
  local left = on_full ~= 'force' and room_in(group.queue)
  if left then
    local fits = left.tasks >= 1 and left.bytes >= size
    if not fits and (not make_room or left.may_grow) then return '-' end
    fits = fits or make_room(group, id, args, left, size)
    if fits == nil then return '-' end
    if not fits then
      handled[id] = group.digest or true
      return '!'
    end
    left.tasks, left.bytes = left.tasks - 1, left.bytes - size
  end
  local holder = group.unique ~= '' and find_unique_holder(group, id, args)
  if holder then
    -- this task may have held the key in a call whose reply was lost, and have ended since
    return redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1 and '+' or '=' .. holder
  end
  add_record(group, id, args, size)
  return '+'
end

local function create_all(groups, existing)
  records, large_args, room_left, reply, handled, new_args = {}, {}, {}, { 'ok' }, {}, {}
  local full = nil
  for _, group in ipairs(groups) do
    group.ids, group.bytes = {}, 0
    for at = group.first, group.first + 2 * group.amount - 1, 2 do
      local status = create_task(group, ARGV[at], ARGV[at + 1], existing)
      if status == '-' then full = group.queue end
      reply[#reply + 1] = status
    end
  end
  return full
end

local function set_timers(group)
  local due = {}
  local function at(ms, member)
    due[#due + 1] = now + ms
    due[#due + 1] = member
  end
  for _, id in ipairs(group.ids) do
    if group.delay_ms > 0 then at(group.delay_ms, id) end
    if group.expires_ms > 0 then at(group.delay_ms + group.expires_ms, 'x' .. id) end
    if group.total_ms > 0 then at(group.total_ms, 'y' .. id) end
  end
  redis.call('ZADD', KEYS[1] .. 'due', unpack(due))
  -- a worker must learn that something is due earlier now
  local first = redis.call('ZRANGE', KEYS[1] .. 'due', 0, 0)[1]
  if group.delay_ms > 0 and string.sub(first, -22) == group.ids[1] then
    wake_workers(group.queue, group.list, 1, true)
  end
end

local function queue_group(group)
  local amount = #group.ids
  if amount == 0 then return end
  if group.mode == 'k' then redis.call('HSETNX', KEYS[1] .. 'limits', 'once', ONE_AT_ONCE) end
  local delayed = group.delay_ms > 0
  if delayed or group.expires_ms > 0 or group.total_ms > 0 then set_timers(group) end
  if not delayed then push_ready(group.queue, group.list, group.ids) end
  change_counter(group.queue, delayed and 'scheduled' or 'ready', amount)
  change_counter(group.queue, 'bytes', group.bytes)
  change_counter(group.queue, 'enqueued', amount)
  local name = string.match(group.spec, '^[^ ]+ ([^ ]+)')
  local task = { version = 1, fence = '0', queue = group.queue, name = name }
  local what = delayed and 'scheduled' or 'ready'
  for _, id in ipairs(group.ids) do
    add_event(id, what, task)
  end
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

local function write_groups(groups)
  local full = create_all(groups, make_room and find_existing(groups))
  -- these tasks themselves may fill the queue, created by a call whose reply was lost
  if full and not make_room then full = create_all(groups, find_existing(groups)) end
  if full and on_full == 'reject' then
    if not room_left[full].may_grow then return queue_full_reply(full) end
    release_unique_keys()
    for at = 2, #reply do
      reply[at] = '-'
    end
    return reply
  end
  -- one write for all, which fails if any of them exists; only then it is checked which
  if #records > 0 and redis.call('MSETNX', unpack(records)) == 0 then
    create_all(groups, find_existing(groups))
    if #records > 0 then redis.call('MSET', unpack(records)) end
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

local function create_tasks()
  local groups = read_groups()
  local success, answer = pcall(write_groups, groups)
  if success then return answer end
  undo(groups)
  error(answer, 0)
end
