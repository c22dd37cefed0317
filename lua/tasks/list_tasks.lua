--[[
tasks/list_tasks: returns one page of the tasks that are in a given state and match the filters.

Each call examines at most 100 index entries, so a page may be empty even though more tasks follow.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  states    one STATE letter. For SUCCEEDED and CANCELLED, use history/list instead. Pass
                   FLAG.HELD to list held tasks, which are dated by when they were first held
ARGV[2]  position  "" for the first page, and then the position from the previous reply. A position
                   is valid only for the same `states` and `queue`
ARGV[3]  want      the maximum number of tasks to return
ARGV[4]  queue     the queue to search, or "" for all queues
ARGV[5]  name      the task name to match, or "" for any name
ARGV[6]  tenant    the tenant to match, or "" for any tenant
ARGV[7]  since_ms  skip tasks that entered their state before this time
ARGV[8]  until_ms  skip tasks that entered their state at or after this time
ARGV[9]  errors    1 to include each task's error, or 0 to omit it
ARGV[10] worker    the worker that must have claimed the task, or "" for no such filter

Returns  {scanned, position, last_ms, row, ...}
         scanned   how many entries were examined
         position  where to resume; "" at the end
         last_ms   when the last examined task entered its state, or 2^53 if there was none
         row       one task, as three lines: "<id> <since_ms> <name>", the position after this task,
                   and its error as JSON (usually without the traceback)

The script walks the indexes that hold the tasks of the state. These are nested: a queue has ready
lists, which have tenants, which have entries. A position has two fields for each level. The first
is a cursor, offset or score, and the second is the member that was read last. For example,
"1 - 0 mail 0 2send 7 <entry>" means:

  1 -        in the ready lists, not among the tasks that wait for a limit
  0 mail     in the queue mail, on the page of SET queues with the cursor 0
  0 2send    in its ready list 2send, on the page of its index with the cursor 0
  7 <entry>  after seven entries, of which this one was the last

Each walk_ function handles one level. Its `path` is the position of the outer levels. If the reply
is full or the work budget is used up, it returns the position at which to resume. It returns nil
after finishing its level.

Only the beginning of a record is read; tasks/get_records returns all of it.

coordq/work/tasks/listing/calls.py parses the rows by position.
]]
--- @import args_end, has_flag, option, parse_record from tasks/lib/record

local WORK_MAX = 100
local BYTES_MAX = 128 * 1024
local states = ARG.states
local want = tonumber(ARG.want)
local queue = ARG.queue
local name = ARG.name
local tenant = ARG.tenant
local worker = ARG.worker
local since_ms = tonumber(ARG.since_ms)
local until_ms = tonumber(ARG.until_ms)
local with_errors = ARG.errors == '1'
local rows = {}
local scanned = 0
-- The work that this call has done, which WORK_MAX limits. Examining a task costs 1. Scanning the
-- indexes of queues, lists and tenants also counts.
local work_done = 0
local bytes_read = 0
local last_ms = 2 ^ 53
local resume_fields = {} -- The fields of ARG.position that resume_level has not returned yet.
for field in string.gmatch(ARG.position, '[^ ]+') do
  resume_fields[#resume_fields + 1] = field
end

-- Returns where to resume in the next nested index: a cursor and the last member read, taken from
-- ARG.position. Returns nil once ARG.position is used up, so that later indexes are read from their
-- start.
local function resume_level()
  return table.remove(resume_fields, 1), table.remove(resume_fields, 1)
end

-- Extracts the error from a task's record, of which only a prefix may have been read. Returns nil
-- if a longer prefix is needed.
local function error_of(task, is_whole)
  local start = args_end(task) + 2
  local traceback = string.find(task.text, ',"traceback":', start, true)
  local message = traceback and string.find(task.text, '"message":', start, true)
  if message and message < traceback then
    return string.sub(task.text, start, traceback - 1) .. '}'
  end
  return is_whole and string.sub(task.text, start) or nil
end

-- Returns a task's parsed record and, if requested, its error. To avoid copying large arguments,
-- this function reads only a prefix of the record, and retries with longer prefixes as needed.
local function read_head(id)
  local size = 512
  while true do
    -- For the usual size, pass the offset as a string, because Redis is slow at converting Lua
    -- numbers.
    local last_byte = size == 512 and '511' or size - 1
    local text = redis.pcall('GETRANGE', KEYS[1] .. 't:' .. id, '0', last_byte)
    if type(text) ~= 'string' then return nil end
    bytes_read = bytes_read + #text
    local task = parse_record(text)
    local is_whole = #text < size
    if task and not with_errors then return task, '' end
    local last_error = task and error_of(task, is_whole)
    if last_error or is_whole then return task, last_error end
    size = size * 8
  end
end

local function matches_filter(task)
  return (states == task.state or states == FLAG.HELD and has_flag(task, FLAG.HELD))
    and (queue == '' or task.queue == queue)
    and (name == '' or task.name == name)
    and (tenant == '' or option(task, OPTION.TENANT) == tenant)
    and (worker == '' or string.match(task.worker, '^[^/]+') == worker)
end

-- Returns the time at which a task entered its state, and whether the task matches the filter.
local function examine(id, task, failed_ms)
  if task then
    local at_ms = task.since
    if at_ms == '0' then at_ms = tonumber(string.sub(id, 1, LENGTH.TIME), 32) or 0 end
    return tonumber(at_ms), matches_filter(task)
  end
  if not failed_ms then return nil, false end
  -- This dead letter's record is unreadable, so the fields that filters use are unknown. List it
  -- only if the caller gave no such filter.
  local has_filter = queue ~= '' or name ~= '' or tenant ~= '' or worker ~= ''
  return tonumber(failed_ms), not has_filter and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1
end

-- Adds a result row for the task `id` if it matches the filter. If the reply is now full or the
-- work budget is used up, returns the position at which to resume. For a dead letter, `failed_ms`
-- is the time when it failed.
local function visit(id, path, cursor, member, failed_ms)
  scanned = scanned + 1
  work_done = work_done + 1
  local task, last_error
  if #id == LENGTH.ID then
    task, last_error = read_head(id)
  end
  local at_ms, matches = examine(id, task, failed_ms)
  -- Date a held task by when it was first held. Here `cursor` is that time in microseconds, taken
  -- from the task's score in ZSET held.
  if states == FLAG.HELD then at_ms = math.floor(cursor / 1000) end
  last_ms = failed_ms or at_ms or last_ms
  local position = path .. cursor .. ' ' .. member
  if matches and at_ms >= since_ms and at_ms < until_ms then
    local summary = string.format('%s %d %s', id, last_ms, task and task.name or '?')
    rows[#rows + 1] = summary .. '\n' .. position .. '\n' .. (last_error or '')
  end
  if #rows >= want or work_done >= WORK_MAX or bytes_read >= BYTES_MAX then return position end
end

-- Walks a LIST from its newest entry. New entries shift the offsets, so the walk resumes by
-- searching for the last entry that it read.
local function walk_list(key, path)
  local MOVED_MAX = 2000
  local function read(from, amount)
    local entries = redis.call('LRANGE', key, -from - amount, -from - 1)
    for i = 1, #entries / 2 do
      entries[i], entries[#entries + 1 - i] = entries[#entries + 1 - i], entries[i]
    end
    return entries
  end
  local offset, last = resume_level()
  offset = tonumber(offset) or 0
  if last and read(offset - 1, 1)[1] ~= last then
    for i, entry in ipairs(read(offset, MOVED_MAX)) do
      if entry == last then
        offset = offset + i
        break
      end
    end
  end
  for i, entry in ipairs(read(offset, math.max(1, WORK_MAX - work_done))) do
    local stop =
      visit(string.sub(entry, 1, LENGTH.ID), path, string.format('%d', offset + i), entry)
    if stop then return stop end
  end
end

-- Returns the ZSET index just after the given score and member, in the direction of the walk.
local function rank_after(key, score, member, command)
  local reverse = command == 'ZREVRANGE'
  local low
  if reverse then
    low = redis.call('ZCOUNT', key, '(' .. score, '+inf')
  else
    low = redis.call('ZCOUNT', key, '-inf', '(' .. score)
  end
  -- Find the position by binary search among the members with the same score. ZRANK would not work
  -- if `member` has been removed.
  local high = low + redis.call('ZCOUNT', key, score, score)
  while low < high do
    local middle = math.floor((low + high) / 2)
    local other = redis.call(command, key, middle, middle)[1]
    local was_visited = other == member or (other > member) == reverse
    if was_visited then
      low = middle + 1
    else
      high = middle
    end
  end
  return low
end

-- Walks a ZSET whose scores do not change. The walk resumes after the last score and member that it
-- read, so it keeps its place even if members are added or removed between calls.
local function walk_sorted(key, path, command)
  local last_score, last_member = resume_level()
  local from = last_member and rank_after(key, last_score, last_member, command) or 0
  local amount = math.max(1, WORK_MAX - work_done)
  local page = redis.call(command, key, from, from + amount - 1, 'WITHSCORES')
  for i = 1, #page, 2 do
    local member = page[i]
    local score = page[i + 1]
    -- Extract the task ID from the member, except in ZSET due. There, a member that is longer than
    -- an ID is another kind of timer, such as a timeout. It is passed whole, and `visit` then skips
    -- it.
    local id = states == STATE.SCHEDULED and member or string.sub(member, 1, LENGTH.ID)
    local failed_ms = states == STATE.FAILED and score or nil
    local stop = visit(id, path, score, member, failed_ms)
    if stop then return stop end
  end
end

-- Returns the next cursor of a scan, and the members of its page in order.
local function read_sorted_page(command, key, cursor, descending)
  local next_cursor, values = unpack(redis.call(command, key, cursor, 'COUNT', 25))
  local members = {}
  for i = 1, #values, command == 'ZSCAN' and 2 or 1 do
    members[#members + 1] = values[i]
  end
  if descending then
    table.sort(members, function(a, b)
      return a > b
    end)
  else
    table.sort(members)
  end
  work_done = work_done + 1 + math.floor(#members / 4)
  return next_cursor, members
end

local function comes_after(member, last, descending)
  if not last then return true end
  if descending then return member < last end
  return member > last
end

-- Walks a SET, or a ZSET whose scores change, with SSCAN or ZSCAN. Each page is sorted, so that the
-- walk can resume within it. `descending` puts the newest IDs first.
--
-- If the members name nested indexes, pass walk_inner(member, path) to walk each. Without it, the
-- members are treated as tasks.
local function walk_members(command, key, path, walk_inner, descending)
  local cursor, last = resume_level()
  cursor = cursor or '0'
  repeat
    local next_cursor, members = read_sorted_page(command, key, cursor, descending)
    for _, member in ipairs(members) do
      local is_new = comes_after(member, last, descending)
      local stop
      if not walk_inner then
        stop = is_new and visit(string.sub(member, 1, LENGTH.ID), path, cursor, member)
      elseif is_new or member == last then
        -- Walk the nested index that `member` names. This includes `last`, the member at which the
        -- previous call stopped, because that call may have read only part of the nested index.
        local inner_path = path .. cursor .. ' ' .. member .. ' '
        work_done = work_done + 1
        if is_new then
          resume_fields = {}
          if work_done >= WORK_MAX then return inner_path end
        end
        stop = walk_inner(member, inner_path)
      end
      if stop then return stop end
    end
    cursor = next_cursor
    last = nil
    resume_fields = {}
    if cursor ~= '0' and work_done >= WORK_MAX then return path .. cursor end
  until cursor == '0'
end

-- Walks a queue's ready lists. A list's name contains the task name and the tenant, so lists that
-- do not match those filters are skipped without being read.
local function walk_queue(queue_name, queue_path)
  local key_prefix = KEYS[1] .. 'ready:' .. queue_name .. ':'
  local function walk_ready_list(list, path)
    -- A ready list is named <priority><name>[@<requirement>][~].
    local task_name = string.match(list, '^.([^@~]*)')
    if name ~= '' and task_name ~= name then return nil end
    local has_tenants = string.sub(list, -1) == '~'
    if tenant ~= '' and not has_tenants then return nil end
    if not has_tenants then return walk_list(key_prefix .. list, path) end
    if tenant ~= '' then return walk_list(key_prefix .. list .. tenant, path) end
    local tenants_key = KEYS[1] .. 'fair:' .. queue_name .. ':' .. list
    return walk_members('ZSCAN', tenants_key, path, function(list_tenant, tenant_path)
      return walk_list(key_prefix .. list .. list_tenant, tenant_path)
    end)
  end
  return walk_members('ZSCAN', KEYS[1] .. 'ready-index:' .. queue_name, queue_path, walk_ready_list)
end

local function walk_queues(path)
  if queue ~= '' then return walk_queue(queue, path) end
  return walk_members('SSCAN', KEYS[1] .. 'queues', path, walk_queue)
end

local function walk_limit_waiters(path)
  local function walk_limiter(limiter, limiter_path)
    return walk_sorted(KEYS[1] .. 'limit-waiting:' .. limiter, limiter_path, 'ZREVRANGE')
  end
  return walk_members('SSCAN', KEYS[1] .. 'limits-with-waiting', path, walk_limiter)
end

local function walk_waiting_index(path)
  return walk_sorted(KEYS[1] .. 'waiting', path, 'ZREVRANGE')
end

local function walk_open_flows(path)
  local function walk_flow(flow, flow_path)
    return walk_list(KEYS[1] .. 'flow:' .. flow .. ':ids', flow_path)
  end
  return walk_members('ZSCAN', KEYS[1] .. 'flows:open', path, walk_flow, true)
end

-- Runs two walks in sequence, for a state whose tasks are spread over two indexes. A position
-- starts with "1 -" or "2 -" to say which walk to resume.
local function walk_both(walk_first, walk_second)
  local place = resume_level()
  if place == '2' then return walk_second('2 - ') end
  return walk_first('1 - ') or walk_second('2 - ')
end

local stop
if states == STATE.READY then
  stop = walk_both(walk_queues, walk_limit_waiters)
elseif states == STATE.WAITING or states == STATE.SUSPENDED then
  stop = walk_both(walk_waiting_index, walk_open_flows)
elseif states == STATE.RUNNING then
  stop = walk_members('ZSCAN', KEYS[1] .. 'lease', '', nil, true)
elseif states == STATE.SCHEDULED then
  stop = walk_sorted(KEYS[1] .. 'due', '', 'ZRANGE')
elseif states == FLAG.HELD then
  stop = walk_sorted(KEYS[1] .. 'held', '', 'ZRANGE')
else
  stop = walk_sorted(KEYS[1] .. 'dead', '', 'ZREVRANGE')
end
return { scanned, stop or '', tonumber(last_ms), unpack(rows) }
