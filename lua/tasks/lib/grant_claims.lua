--[[
tasks/lib/grant_claims: gives the best ready tasks to one claimant, each with a lease and a fence.

A grant ends with the task whose record and arguments bring it to 256 KiB, or that uses up `checks_left`
of limits/lib/limit_admission: about 48 tasks of different tenants or with one limit, or 16 with both and a key each.
]]
--- @include tasks/lib/cancel
--- @include tasks/lib/lease
--- @include limits/lib/limit_admission
local SUSPECT_CRASHES = 2

local function with_large_args(task, text)
  if string.sub(task.text, task.args_start, task.args_start) ~= '@' then return text end
  local args = redis.call('MGET', KEYS[1] .. 'p:' .. task.id)[1] or '@' -- without them it must not run
  return string.sub(text, 1, #text - (#task.text - task.args_start) - 1) .. args
end

-- Adds a last line to the record of a task with a total timeout: how many ms of it are left.
local function with_time_left(task, text)
  local total_ms = task.options ~= '' and option(task, OPTION.TOTAL_TIMEOUT)
  if not total_ms then return text end
  local ends = redis.pcall('ZSCORE', KEYS[1] .. 'due', DUE.TOTAL_TIMEOUT .. task.id) -- must not fail, like next_fence
  ends = type(ends) ~= 'table' and ends and tonumber(ends)
  return text .. '\n' .. (ends and string.format('%.0f', math.max(0, ends - now)) or total_ms)
end

-- Removes the queue timeout of a task that starts, and counts it for its tenant.
local function note_start(task, starts)
  if option(task, OPTION.QUEUE_TIMEOUT) then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.QUEUE_TIMEOUT .. task.id)
  end
  local tenant = option(task, OPTION.TENANT)
  if tenant then starts[tenant] = (starts[tenant] or 0) + 1 end
end

local function count_starts(starts)
  for tenant, amount in pairs(starts) do
    redis.pcall('HINCRBY', KEYS[1] .. 'tenant-starts', tenant, amount)
  end
end

-- Marks a suspect as waiting for its turn, see tasks/lib/release_claim. Agents outside workers and the children that run jobs of
-- RQ (option K) start what they claim at once.
local function mark_suspect(task, holder)
  local worker = string.match(holder, '^([^/]+)/')
  local takes_turns = worker
    and not option(task, OPTION.MAX_CRASHES)
    and redis.call('EXISTS', KEYS[1] .. 'worker:' .. worker) == 1
  if takes_turns then
    add_flag(task, FLAG.WAITING_SUSPECT)
  else
    remove_flag(task, FLAG.WAITING_SUSPECT)
  end
end

-- tasks: records in state q, with id. Returns {id, record, ...}, and for how many ms the one in the middle was ready.
local function grant_claims(tasks, claimant, nonce, lease_ms)
  if #tasks == 0 then return {} end
  local middle = tasks[math.ceil(#tasks / 2)]
  local waited_ms =
    math.max(0, now - (middle.since == '0' and ready_ms_of(middle.id) or middle.since))
  local worker = string.match(claimant, '^[^:]+')
  local first = next_fence()
  local sets, reply, members, starts = {}, {}, {}, {}
  local all_waited_ms = 0
  for i, task in ipairs(tasks) do
    change_counter(task.queue, 'ready', -1)
    change_counter(task.queue, 'bytes', -task_bytes(task))
    change_counter(task.queue, 'running', 1)
    change_counter(task.queue, 'started', 1)
    local ready_ms = task.since == '0' and ready_ms_of(task.id) or task.since + 0
    if ready_ms < now then all_waited_ms = all_waited_ms + now - ready_ms end
    task.state, task.version, task.attempt = 'r', task.version + 1, task.attempt + 1
    task.fence, task.since, task.worker = string.format('%d', first + i - 1), now, worker
    if task.crashes >= SUSPECT_CRASHES then mark_suspect(task, worker) end
    local text = format_record(task)
    sets[2 * i - 1], sets[2 * i] = KEYS[1] .. 't:' .. task.id, text
    members[i] = task.id .. '|' .. task.fence
    reply[2 * i - 1], reply[2 * i] = task.id, with_time_left(task, with_large_args(task, text))
    if task.options ~= '' then note_start(task, starts) end
    add_event(task.id, 'running', task, worker)
  end
  change_counter(middle.queue, 'waited_ms', all_waited_ms) -- only for the history, which adds up all queues
  count_starts(starts)
  redis.call('MSET', unpack(sets))
  write_leases(members, first, claimant, nonce, lease_ms)
  return reply, waited_ms
end

-- Returns what the claimant was given under this nonce before and still holds; or nil.
local function find_previous_grant(claimant, nonce)
  local members = get_last_grant(claimant, nonce)
  if not members then return nil end
  local reply = {}
  for member in string.gmatch(members, '[^ ]+') do
    local id = string.sub(member, 1, 22)
    local task = load_record(id)
    if task and redis.call('ZSCORE', KEYS[1] .. 'lease', member) then
      reply[#reply + 1] = id
      reply[#reply + 1] = with_time_left(task, with_large_args(task, task.text))
    end
  end
  return reply
end

-- Returns the next entries of a list; for a shared one also the tenant of each.
local function pop_entries(queue, list, amount)
  if string.sub(list, -1) == '~' then return get_fairness().take_turns(queue, list, amount) end
  local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list
  local entries = redis.call('LPOP', key, amount) or {}
  rank_list(queue, list, #entries == amount and redis.call('LINDEX', key, '0'))
  return entries
end

local limits_exist, bytes_left = false, PAGE_BYTES

-- Returns the entries from `first` on to their lists, as if they had not been taken, and wakes a worker for them.
local function return_entries(queue, list, entries, first, texts, owners)
  local rest = {}
  for i = #entries, first, -1 do
    if owners then
      get_fairness().undo_turn(owners[i], entries[i])
    elseif string.sub(list, -1) ~= '~' then
      rest[#rest + 1] = entries[i]
    elseif texts[i] and parse_record(texts[i]) then
      push_ready(queue, ready_list_of(parse_record(texts[i])), { entries[i] }, true)
    else
      add_unreadable_dead_letter(string.sub(entries[i], 1, 22), queue, route_of(list))
    end
  end
  if #rest > 0 then return push_ready(queue, list, rest, true) end
  get_fairness().update_index(queue, list)
  wake_workers(queue, list, 1)
end

-- Takes tasks from a list; those that a limit refuses wait there. seen: ids that this call has taken, because an
-- id may be in a list more than once, and its record says ready until the call grants it.
-- Returns how many entries it has read, or math.huge if a budget is used up.
local function take_tasks(queue, list, amount, tasks, seen)
  local entries, owners = pop_entries(queue, list, amount)
  if #entries == 0 then return 0 end
  local keys, is_shared = {}, string.sub(list, -1) == '~'
  for i, entry in ipairs(entries) do
    keys[i] = KEYS[1] .. 't:' .. string.sub(entry, 1, 22)
  end
  local texts = redis.call('MGET', unpack(keys))
  for i, text in ipairs(texts) do
    if bytes_left <= 0 or checks_left <= 0 then
      return_entries(queue, list, entries, i, texts, owners)
      return math.huge
    end
    local id, before = string.sub(entries[i], 1, 22), #tasks
    local task = text and string.match(id, '^[0-9a-v]*()') == 23 and parse_record(text)
    if not task then
      add_unreadable_dead_letter(id, queue, route_of(list))
    elseif task.state == STATE.READY and not seen[id] then
      task.id, seen[id] = id, true
      bytes_left = bytes_left
        - #text
        - (string.byte(text, task.args_start) == 64 and task_bytes(task) or 0) -- 64: @
      local verdict = not limits_exist or get_admission().admit(task, entries[i])
      if verdict == true then tasks[#tasks + 1] = task end
      if verdict == 'parked' then seen[id] = nil end -- this call may still let it start
    end
    if is_shared and not (owners and owners[i].is_counted) then checks_left = checks_left - 1 end
    if owners then owners[i].is_counted = true end
    if owners and #tasks == before then get_fairness().note_unused_turn(owners[i]) end
  end
  return checks_left <= 0 and math.huge or #entries
end

local served_routes = nil -- as a set, with their number at index 1
local searched = {} -- the last result of search_index, by queue

local function serves(served, list)
  return string.find(served, ' ' .. string.sub(list, 2) .. ' ', 1, true)
    or string.sub(list, -1) == '~'
      and string.find(served, ' ' .. string.sub(list, 2, -2) .. ' ', 1, true)
end

-- Returns the lists of a long index that the caller serves, best first. It reads all lists or looks up the caller's
-- routes, whichever is less, so the work does not grow with the routes of others. Also returns how much that was.
local function search_index(key, served)
  local LISTS_PER_ROUTE, found, ranks, size = 8, {}, {}, redis.call('ZCARD', key)
  if not served_routes then
    served_routes = { 0 }
    for route in string.gmatch(served, '[^ ]+') do
      served_routes[route], served_routes[1] = true, served_routes[1] + 1
    end
  end
  if size <= LISTS_PER_ROUTE * served_routes[1] then
    for _, list in ipairs(redis.call('ZRANGE', key, 0, -1)) do
      if served_routes[string.match(list, '^.?([^~]*)')] then found[#found + 1] = list end
    end
    return found, size
  end
  for route in string.gmatch(served, '[^ ]+') do
    local fair = route .. '~'
    local names = {
      '0' .. route,
      '1' .. route,
      '2' .. route,
      '3' .. route,
      '0' .. fair,
      '1' .. fair,
      '2' .. fair,
      '3' .. fair,
    }
    for i, rank in ipairs(redis.call('ZMSCORE', key, unpack(names))) do
      if rank then
        found[#found + 1], ranks[names[i]] = names[i], tonumber(rank)
      end
    end
  end
  table.sort(found, function(a, b)
    return ranks[a] < ranks[b] or ranks[a] == ranks[b] and a < b
  end)
  return found, LISTS_PER_ROUTE * served_routes[1]
end

-- Returns the best lists of a queue that the caller serves, `enough` of them if there are so many, and the work.
local function served_lists(queue, served, enough)
  local key, found = KEYS[1] .. 'ready-index:' .. queue, {}
  local lists = redis.call('ZRANGE', key, '0', '31')
  for _, list in ipairs(lists) do
    if serves(served, list) then found[#found + 1] = list end
    if #found == enough then return found, #lists end
  end
  if #lists < 32 then return found, #lists end
  local all, work = search_index(key, served)
  searched[queue] = all
  return all, 2 * work
end

-- Returns the best list of a queue that the caller may take from, whether it serves another one, and the work.
local function best_list(queue, served, preference)
  local lists, work = served_lists(queue, served, preference and math.huge or 2)
  for i, list in ipairs(lists) do
    if not (preference and preference.leaves(queue, list)) then return list, i < #lists, work end
  end
end

-- Adds a marker for the best lists that still have something for a caller like this one: the marker that woke the
-- caller may have been for a task that it had no room for. Those whom it wakes do the same.
local function wake_others(queues, served)
  local left = 32
  for name in string.gmatch(queues, '[^ ]+') do
    local lists = not get_queue_settings(name).paused
      and (searched[name] or served_lists(name, served, left))
    for _, list in ipairs(lists or {}) do
      wake_workers(name, list, 1, true)
      left = left - 1
      if left == 0 then return end
    end
  end
end

local function get_reroute()
  --- @include tasks/lib/reroute
  return reroute
end

local function get_preference(worker)
  --- @include agents/lib/claim_preference
  return preference
end

-- queues: in the caller's order of preference. served: ' route route ... '. Returns the tasks, `more` as in tasks/claim,
-- and next_due or the earlier end of another's head start. While the fleet is read-only it returns no tasks, and the
-- caller asks again every second: the end of that mode wakes nobody.
local function choose_tasks(queues, served, want, claimant, next_due)
  local SCAN_MAX, WORK_MAX, work = want + 25, 2000, 0
  local reroute_key = KEYS[1] .. 'reroute:' .. (string.match(served, '^ #(%x+)') or '')
  -- one command asks for all that is rare
  local rare = redis.call(
    'EXISTS',
    KEYS[1] .. 'read-only',
    KEYS[1] .. 'limits',
    KEYS[1] .. 'pauses',
    reroute_key,
    KEYS[1] .. 'claim-preference'
  )
  if rare > 0 and redis.call('EXISTS', KEYS[1] .. 'read-only') == 1 then
    return {}, -1, math.min(next_due or math.huge, now + 1000)
  end
  local preference = rare > 0
    and redis.call('EXISTS', KEYS[1] .. 'claim-preference') == 1
    and get_preference(string.match(claimant, '^[^/:]*'))
  limits_exist = rare > (preference and 1 or 0)
  local tasks, seen, scanned = {}, {}, 0
  local rerouted, more_rerouted
  if limits_exist and redis.call('EXISTS', reroute_key) == 1 then
    rerouted, more_rerouted, bytes_left = get_reroute().take(reroute_key, want, bytes_left)
    for _, task in ipairs(rerouted) do
      if get_admission().admit(task, task.id) == true then
        tasks[#tasks + 1], seen[task.id] = task, true
      end
    end
  end
  for name in string.gmatch(queues, '[^ ]+') do
    while
      #tasks < want
      and scanned < SCAN_MAX
      and work < WORK_MAX
      and not get_queue_settings(name).paused
    do
      local list, others, lists_read = best_list(name, served, preference)
      if not list then break end
      local amount = others and math.min(want - #tasks, 8) or want - #tasks
      -- it is costly to give tenants their turns back
      if string.sub(list, -1) == '~' then
        amount = math.min(amount, math.ceil(checks_left / (limits_exist and 3 or 1)))
      end
      local found = take_tasks(name, list, amount, tasks, seen)
      scanned, work = scanned + math.max(1, found), work + (limits_exist and 64 or 16) + lists_read
      if not others and found < amount then break end
    end
  end
  if fairness_module then fairness_module.return_unused_turns() end
  local full = #tasks >= want or scanned >= SCAN_MAX or work >= WORK_MAX or more_rerouted
  if limits_exist then tasks = get_admission().remaining(tasks) end
  if preference then
    preference.note_claim(queues, served, not full)
    next_due = preference.due and math.min(preference.due, next_due or math.huge) or next_due
  end
  return tasks, full and 1 or preference and preference.due and -1 or 0, next_due
end
