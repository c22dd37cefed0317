--[[
tasks/list_tasks: finds the tasks of a state that match a filter, up to 40 entries a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  states    one letter of STATE, or those of SUCCEEDED and CANCELLED together
ARGV[2]  position  from an earlier reply for the same states and queue; "" to begin
ARGV[3]  want      it stops after this many tasks
ARGV[4]  queue     "" for all
ARGV[5]  name      "" for all
ARGV[6]  tenant    "" for all
ARGV[7]  since_ms  only tasks that entered their state at this time or later
ARGV[8]  until_ms  and before this time
ARGV[9]  errors    1: rows have the error

Returns  {scanned, position, last_ms, row, ...}
         scanned   how many entries it has looked at
         position  where to go on; "" at the end
         last_ms   the time of the last entry with a record, 2^53 without one
         row       "<id> <since_ms> <name>\n<position after it>\n<error: JSON, mostly without its
                   traceback>"

The indexes are nested: a queue has ready lists, which have tenants, which have entries. A position
has two words for each of these levels: a cursor, offset or score, and the member that was read
last. Only the beginning of a record is read; tasks/get_records returns all of it.
]]
--- @include tasks/lib/record
local ENTRIES_MAX = 40
local BYTES_MAX = 128 * 1024
local states = ARG.states
local want = tonumber(ARG.want)
local queue = ARG.queue
local name = ARG.name
local tenant = ARG.tenant
local since_ms = tonumber(ARG.since_ms)
local until_ms = tonumber(ARG.until_ms)
local with_errors = ARG.errors == '1'
local rows = {}
local scanned = 0
local entries_read = 0
local bytes = 0
local last_ms = 2 ^ 53
local resume = {}
for word in string.gmatch(ARG.position, '[^ ]+') do
  resume[#resume + 1] = word
end

-- Returns the two words of the position for the next level, or nothing once the walk is past that
-- position.
local function resume_level()
  return table.remove(resume, 1), table.remove(resume, 1)
end

-- Returns the error of a record that may be cut off, or nil if more of the record is needed.
local function error_of(task, is_whole)
  local start = args_end(task) + 2
  local traceback = string.find(task.text, ',"traceback":', start, true)
  local message = traceback and string.find(task.text, '"message":', start, true)
  if message and message < traceback then
    return string.sub(task.text, start, traceback - 1) .. '}'
  end
  return is_whole and string.sub(task.text, start) or nil
end

-- Returns the beginning of a record, parsed, and its error if that is wanted.
local function read_head(id)
  local size = 512
  while true do
    local text =
      redis.pcall('GETRANGE', KEYS[1] .. 't:' .. id, '0', size == 512 and '511' or size - 1)
    if type(text) ~= 'string' then return nil end
    bytes = bytes + #text
    local task = parse_record(text)
    local is_whole = #text < size
    local error = task and (not with_errors and '' or error_of(task, is_whole))
    if error or is_whole then return task, error end
    size = size * 8
  end
end

local function matches_filter(task)
  return string.find(states, task.state, 1, true)
    and (queue == '' or task.queue == queue)
    and (name == '' or task.name == name)
    and (tenant == '' or option(task, OPTION.TENANT) == tenant)
end

-- Returns when the task of an entry entered its state, and whether it matches the filter.
local function examine(id, task, failed_ms)
  if task then
    local at_ms = task.since
    if at_ms == '0' then at_ms = tonumber(string.sub(id, 1, LENGTH.TIME), 32) or 0 end
    return tonumber(at_ms), matches_filter(task)
  end
  if not failed_ms then return nil, false end
  -- This dead letter has a record that coordq did not write, so it has nothing to filter by.
  local has_filter = queue ~= '' or name ~= '' or tenant ~= ''
  return tonumber(failed_ms), not has_filter and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1
end

-- Looks at one entry. The position after it is the path of the outer levels and the two words of
-- its own. Like all functions that walk, it returns a position if the call has to stop there.
-- `failed_ms` is the score of a dead letter.
local function visit(id, path, first, second, failed_ms)
  scanned = scanned + 1
  entries_read = entries_read + 1
  local task, last_error
  if #id == LENGTH.ID then
    task, last_error = read_head(id)
  end
  local at_ms, matches = examine(id, task, failed_ms)
  last_ms = failed_ms or at_ms or last_ms
  local position = path .. first .. ' ' .. second
  if matches and at_ms >= since_ms and at_ms < until_ms then
    local summary = string.format('%s %d %s', id, last_ms, task and task.name or '?')
    rows[#rows + 1] = summary .. '\n' .. position .. '\n' .. (last_error or '')
  end
  if #rows >= want or entries_read >= ENTRIES_MAX or bytes >= BYTES_MAX then return position end
end

-- Walks a LIST from its newest entry. New entries move the last one that was read, so that is
-- searched for.
local function walk_list(key, path, newest_at_head)
  local MOVED_MAX = 2000
  local function read(from, amount)
    if newest_at_head then return redis.call('LRANGE', key, from, from + amount - 1) end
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
  for i, entry in ipairs(read(offset, math.max(1, ENTRIES_MAX - entries_read))) do
    local stop =
      visit(string.sub(entry, 1, LENGTH.ID), path, string.format('%d', offset + i), entry)
    if stop then return stop end
  end
end

-- Returns how many members of a ZSET come before a score and member in the order of the walk, that
-- one included.
local function rank_after(key, score, member, command)
  local reverse = command == 'ZREVRANGE'
  local low = redis.call(
    'ZCOUNT',
    key,
    reverse and '(' .. score or '-inf',
    reverse and '+inf' or '(' .. score
  )
  local high = low + redis.call('ZCOUNT', key, score, score)
  while low < high do
    local middle = math.floor((low + high) / 2)
    local other = redis.call(command, key, middle, middle)[1]
    if other == member or (other > member) == reverse then
      low = middle + 1
    else
      high = middle
    end
  end
  return low
end

-- Walks a ZSET whose scores do not change. Members that come and go do not move the position.
local function walk_sorted(key, path, command)
  local score, member = resume_level()
  local from = member and rank_after(key, score, member, command) or 0
  local page =
    redis.call(command, key, from, from + math.max(0, ENTRIES_MAX - entries_read - 1), 'WITHSCORES')
  for i = 1, #page, 2 do
    -- longer members of `due` are timeouts
    local id = states == STATE.SCHEDULED and page[i] or string.sub(page[i], 1, LENGTH.ID)
    local stop =
      visit(id, path, page[i + 1], page[i], states == STATE.FAILED and page[i + 1] or nil)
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
  entries_read = entries_read + 1 + math.floor(#members / 4)
  return next_cursor, members
end

local function comes_after(member, last, descending)
  if not last then return true end
  if descending then return member < last end
  return member > last
end

-- Walks a SET, or a ZSET whose scores change, in sorted batches. each(member, path) walks what a
-- member stands for; without it the members are entries. With `of_ids`, the newest come first.
local function walk_members(command, key, path, each, of_ids)
  local cursor, last = resume_level()
  cursor = cursor or '0'
  repeat
    local next_cursor, members = read_sorted_page(command, key, cursor, of_ids)
    for _, member in ipairs(members) do
      local is_new = comes_after(member, last, of_ids)
      local stop
      if not each then
        stop = is_new and visit(string.sub(member, 1, LENGTH.ID), path, cursor, member)
      elseif is_new or member == last then -- the last call may have stopped inside `last`
        local inner_path = path .. cursor .. ' ' .. member .. ' '
        entries_read = entries_read + 1
        if is_new then
          resume = {}
          if entries_read >= ENTRIES_MAX then return inner_path end
        end
        stop = each(member, inner_path)
      end
      if stop then return stop end
    end
    cursor = next_cursor
    last = nil
    resume = {}
    if cursor ~= '0' and entries_read >= ENTRIES_MAX then return path .. cursor end
  until cursor == '0'
end

-- The name of a ready list tells the name and the tenant of its tasks, so most lists need not be
-- read for those filters.
local function walk_queue(queue_name, queue_path)
  local lists = KEYS[1] .. 'ready:' .. queue_name .. ':'
  return walk_members(
    'ZSCAN',
    KEYS[1] .. 'ready-index:' .. queue_name,
    queue_path,
    function(list, path)
      if name ~= '' and string.match(list, '^.([^@~]*)') ~= name then return nil end
      if string.sub(list, -1) ~= '~' then return tenant == '' and walk_list(lists .. list, path) end
      if tenant ~= '' then return walk_list(lists .. list .. tenant, path) end
      return walk_members(
        'ZSCAN',
        KEYS[1] .. 'fair:' .. queue_name .. ':' .. list,
        path,
        function(owner, inner)
          return walk_list(lists .. list .. owner, inner)
        end
      )
    end
  )
end

-- Walks the two places in which the tasks of a state can be. Their level in a position is "1 -" or
-- "2 -".
local function walk_both(first, second)
  local stop = resume_level() ~= '2' and first('1 - ')
  return stop or second('2 - ')
end

local stop
if states == STATE.READY then
  stop = walk_both(function(path)
    if queue ~= '' then return walk_queue(queue, path) end
    return walk_members('SSCAN', KEYS[1] .. 'queues', path, walk_queue)
  end, function(path)
    return walk_members('SSCAN', KEYS[1] .. 'limits-with-waiting', path, function(slot, inner)
      return walk_sorted(KEYS[1] .. 'limit-waiting:' .. slot, inner, 'ZREVRANGE')
    end)
  end)
elseif states == STATE.WAITING or states == STATE.SUSPENDED then
  stop = walk_both(function(path)
    return walk_sorted(KEYS[1] .. 'waiting', path, 'ZREVRANGE')
  end, function(path)
    return walk_members('ZSCAN', KEYS[1] .. 'flows:open', path, function(flow, inner)
      return walk_list(KEYS[1] .. 'flow:' .. flow .. ':ids', inner)
    end, true)
  end)
elseif states == STATE.RUNNING then
  stop = walk_members('ZSCAN', KEYS[1] .. 'lease', '', nil, true)
elseif states == STATE.SCHEDULED then
  stop = walk_sorted(KEYS[1] .. 'due', '', 'ZRANGE')
elseif states == STATE.FAILED then
  stop = walk_sorted(KEYS[1] .. 'dead', '', 'ZREVRANGE')
else
  stop = walk_list(KEYS[1] .. 'ended', '', true)
end
return { scanned, stop or '', tonumber(last_ms), unpack(rows) }
