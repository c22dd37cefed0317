--[[
tasks/list_tasks: finds the tasks of a state that match a filter, up to 40 entries a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  states    q ready | r running | d scheduled | w waiting | p suspended | f failed | s, c or sc recently ended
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
         row       "<id> <since_ms> <name>\n<position after it>\n<error: JSON, mostly without its traceback>"

The indexes are nested: a queue has ready lists, which have tenants, which have entries. A position has two words for each
of these levels: a cursor, offset or score, and the member that was read last. Only the beginning of a record is read;
tasks/get_records returns all of it.
]]
--- @include tasks/lib/record
local ENTRIES_MAX, BYTES_MAX = 40, 128 * 1024
local states, want, queue, name, tenant =
  ARG.states, tonumber(ARG.want), ARG.queue, ARG.name, ARG.tenant
local since_ms, until_ms, with_errors =
  tonumber(ARG.since_ms), tonumber(ARG.until_ms), ARG.errors == '1'
local reply, scanned, work, bytes, last_ms = { 0, '', 0 }, 0, 0, 0, 2 ^ 53
local resume = {}
for word in string.gmatch(ARG.position, '[^ ]+') do
  resume[#resume + 1] = word
end

-- Returns the two words of the position for the next level, or nothing once the walk is past that position.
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
    local task, is_whole = parse_record(text), #text < size
    local error = task and (not with_errors and '' or error_of(task, is_whole))
    if error or is_whole then return task, error end
    size = size * 8
  end
end

-- Looks at one entry. The position after it is the path of the outer levels and the two words of its own. Like all
-- functions that walk, it returns a position if the call has to stop there. failed_ms: the score of a dead letter.
local function visit(id, path, first, second, failed_ms)
  scanned, work = scanned + 1, work + 1
  local task, error
  if #id == 22 then
    task, error = read_head(id)
  end
  local at_ms = task
    and (task.since ~= '0' and task.since or tonumber(string.sub(id, 1, 9), 32) or 0)
  last_ms = failed_ms or at_ms or last_ms
  local matches
  if task then
    matches = string.find(states, task.state, 1, true)
      and (queue == '' or task.queue == queue)
      and (name == '' or task.name == name)
      and (tenant == '' or option(task, OPTION.TENANT) == tenant)
  elseif failed_ms then -- a record that coordq did not write
    matches, at_ms =
      queue .. name .. tenant == '' and redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 1, failed_ms
  end
  if matches and tonumber(at_ms) >= since_ms and tonumber(at_ms) < until_ms then
    reply[#reply + 1] = string.format('%s %d %s\n', id, last_ms, task and task.name or '?')
      .. path
      .. first
      .. ' '
      .. second
      .. '\n'
      .. (error or '')
  end
  if #reply - 3 >= want or work >= ENTRIES_MAX or bytes >= BYTES_MAX then
    return path .. first .. ' ' .. second
  end
end

-- Walks a LIST from its newest entry. New entries move the last one that was read, so that is searched for.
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
  for i, entry in ipairs(read(offset, math.max(1, ENTRIES_MAX - work))) do
    local stop = visit(string.sub(entry, 1, 22), path, string.format('%d', offset + i), entry)
    if stop then return stop end
  end
end

-- Returns how many members of a ZSET come before a score and member in the order of the walk, that one included.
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
    redis.call(command, key, from, from + math.max(0, ENTRIES_MAX - work - 1), 'WITHSCORES')
  for i = 1, #page, 2 do
    local id = states == 'd' and page[i] or string.sub(page[i], 1, 22) -- longer members of `due` are timeouts
    local stop = visit(id, path, page[i + 1], page[i], states == 'f' and page[i + 1] or nil)
    if stop then return stop end
  end
end

-- Walks a SET, or a ZSET whose scores change, in sorted batches. each(member, path) walks what a member stands for;
-- without it the members are entries. of_ids: the newest come first.
local function walk_members(command, key, path, each, of_ids)
  local cursor, last = resume_level()
  cursor = cursor or '0'
  repeat
    local page, members = redis.call(command, key, cursor, 'COUNT', 25), {}
    for i = 1, #page[2], command == 'ZSCAN' and 2 or 1 do
      members[#members + 1] = page[2][i]
    end
    table.sort(members, of_ids and function(a, b)
      return a > b
    end or nil)
    work = work + 1 + math.floor(#members / 4)
    for _, member in ipairs(members) do
      local stop
      local is_next = not last or member ~= last and (member < last) == (of_ids or false)
      if is_next and not each then
        stop = visit(string.sub(member, 1, 22), path, cursor, member)
      elseif is_next or each and member == last then
        if is_next then resume = {} end
        local inner = path .. cursor .. ' ' .. member .. ' '
        work = work + 1
        stop = is_next and work >= ENTRIES_MAX and inner or each(member, inner)
      end
      if stop then return stop end
    end
    cursor, last, resume = page[1], nil, {}
    if cursor ~= '0' and work >= ENTRIES_MAX then return path .. cursor end
  until cursor == '0'
end

-- The name of a ready list tells the name and the tenant of its tasks, so most lists need not be read for those filters.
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

-- Walks the two places in which the tasks of a state can be. Their level in a position is "1 -" or "2 -".
local function walk_both(first, second)
  local stop = resume_level() ~= '2' and first('1 - ')
  return stop or second('2 - ')
end

local stop
if states == 'q' then
  stop = walk_both(function(path)
    if queue ~= '' then return walk_queue(queue, path) end
    return walk_members('SSCAN', KEYS[1] .. 'queues', path, walk_queue)
  end, function(path)
    return walk_members('SSCAN', KEYS[1] .. 'limits-with-waiting', path, function(slot, inner)
      return walk_sorted(KEYS[1] .. 'limit-waiting:' .. slot, inner, 'ZREVRANGE')
    end)
  end)
elseif states == 'w' or states == 'p' then
  stop = walk_both(function(path)
    return walk_sorted(KEYS[1] .. 'waiting', path, 'ZREVRANGE')
  end, function(path)
    return walk_members('ZSCAN', KEYS[1] .. 'flows:open', path, function(flow, inner)
      return walk_list(KEYS[1] .. 'flow:' .. flow .. ':ids', inner)
    end, true)
  end)
elseif states == 'r' then
  stop = walk_members('ZSCAN', KEYS[1] .. 'lease', '', nil, true)
elseif states == 'd' then
  stop = walk_sorted(KEYS[1] .. 'due', '', 'ZRANGE')
elseif states == 'f' then
  stop = walk_sorted(KEYS[1] .. 'dead', '', 'ZREVRANGE')
else
  stop = walk_list(KEYS[1] .. 'ended', '', true)
end
reply[1], reply[2], reply[3] = scanned, stop or '', tonumber(last_ms)
return reply
