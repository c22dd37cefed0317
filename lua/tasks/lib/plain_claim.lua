--[[
tasks/lib/plain_claim: quickly claims simple, newly enqueued tasks.

This is the fast path for claiming in tasks/claim and tasks/finish. A *plain* task
uses no limit, tenant, flow, timer or step; see "Plain tasks" in lua/README.md.

A `request` is a table of the arguments of tasks/claim, keyed by name. check_plain_claim adds
`last_fence`, `routes_version` and `has_limits` to it. See tasks/lib/record for the record format.

The tasks are chosen with reads only, so that the general path can still take over. A *batch* has
the `ids` of the chosen tasks, the `queues` that they come from, and the `lists` that had a turn.
]]
--- @import now, now_text from lib/clock
--- @import add_event from lib/event
--- @import count_idle, find_peers, note_claim from tasks/lib/idle_peers
--- @import next_fence, read_claim_state, repeated_grant, write_leases from tasks/lib/lease
--- @import read_plain_spec from tasks/lib/plain_spec
--- @import change_counter, get_queue_settings from tasks/lib/queue
--- @import rank_list, ready_ms_of, ready_rank, serves, turn_size from tasks/lib/ready_lists

-- Returns the best ready lists of a queue that the caller serves. The fast path cannot take from a
-- list that `is_barrier`: it has tenants, or it stands for the unread rest of a long index.
local function read_lists(queue, served)
  local LISTS_MAX = 16
  local index = redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. queue, '0', '15', 'WITHSCORES')
  local lists = {}
  for at = 1, #index, 2 do
    local name = index[at]
    local is_last_read = at + 1 == 2 * LISTS_MAX
    if is_last_read or serves(served, name) then
      lists[#lists + 1] = {
        queue = queue,
        name = name,
        rank = tonumber(index[at + 1]),
        taken = 0,
        is_barrier = is_last_read or string.sub(name, -1) == '~',
      }
    end
  end
  return lists
end

-- Returns the position of the list that the index would now have first.
local function find_best(lists)
  local best = 1
  for at = 2, #lists do
    local list, other = lists[at], lists[best]
    if list.rank < other.rank or list.rank == other.rank and list.name < other.name then
      best = at
    end
  end
  return best
end

-- Returns whether a limit applies to all tasks of a list, see limits/lib/limit_state.
local function has_limit(queue, list)
  local limits = redis.pcall(
    'HMGET',
    KEYS[1] .. 'limits',
    'queue',
    'queue:' .. queue,
    'task',
    'task:' .. string.match(list, '^.([^@]*)')
  )
  return limits.err or limits[1] or limits[2] or limits[3] or limits[4]
end

-- Adds the next `amount` entries of a ready list to the batch. Returns false if there are none.
local function take_turn(batch, list, amount)
  if list.taken == 0 then
    list.key = KEYS[1] .. 'ready:' .. list.queue .. ':' .. list.name
    batch.lists[#batch.lists + 1] = list
  end
  -- Read one extra entry. It becomes the list's head, which determines the list's rank.
  local first = list.taken == 0 and '0' or string.format('%d', list.taken)
  local entries = redis.call('LRANGE', list.key, first, string.format('%d', list.taken + amount))
  list.head = table.remove(entries, amount + 1)
  list.taken = list.taken + #entries
  local ids, queues, size = batch.ids, batch.queues, #batch.ids
  for i = 1, #entries do
    ids[size + i], queues[size + i] = entries[i], list.queue
  end
  return #entries > 0
end

-- Fills the batch from a queue, whose lists take turns as in take_from_queue of
-- tasks/lib/grant_claims. Returns false if the fast path cannot handle the claim.
local function add_turns(batch, queue, request)
  local lists = read_lists(queue, request.served)
  local settings = #lists > 0 and get_queue_settings(queue)
  if not settings or settings.paused then return true end
  while #lists > 0 and #batch.ids < batch.want do
    local at = find_best(lists)
    local list = lists[at]
    if list.is_barrier or batch.turns_left == 0 then return false end
    if request.has_limits and list.taken == 0 and has_limit(queue, list.name) then return false end
    if not take_turn(batch, list, turn_size(batch.want - #batch.ids, #lists > 1)) then
      return false
    end
    batch.turns_left = batch.turns_left - 1
    if not list.head then
      table.remove(lists, at)
    elseif #batch.ids < batch.want then
      list.rank = tonumber(ready_rank(list.head, list.name, settings.strict))
    end
  end
  return true
end

-- Returns the batch for a request, or nil if the fast path cannot handle the claim.
local function choose_batch(request)
  -- With more turns, the general path could run out of lookups, and so grant fewer tasks.
  local TURNS_MAX = 24
  local want = tonumber(request.want)
  local batch = { want = want, ids = {}, queues = {}, lists = {}, turns_left = TURNS_MAX }
  for queue in string.gmatch(request.queues, '[^ ]+') do
    if not add_turns(batch, queue, request) then return nil end
    if #batch.ids == want then break end
  end
  return batch
end

-- Parses the head of a record, which is everything up to the "{" of its arguments. Returns the
-- head, the offset at which its first line ends, the task name and the reply list. Returns nil
-- unless the task is newly enqueued and qualifies for the fast path.
local function read_ready_head(text, queue)
  local head, other_fields, status_end, spec =
    string.match(text, '^(' .. STATE.READY .. '1([^\n]*)()\n([^\n]+)\n{)')
  if not head then return nil end
  local reply_to = '-'
  if other_fields ~= '' then reply_to = string.match(other_fields, '^ 0 0 0 0 %- ([^ ]+) %-$') end
  local own_queue, name = read_plain_spec(spec)
  if not reply_to or own_queue ~= queue then return nil end
  return head, status_end, name, reply_to
end

-- Builds the new records and the reply for a batch, without writing to Redis. Returns nil unless
-- all the tasks qualify for the fast path. Consecutive tasks whose records have the same head form
-- a *group*, so that the head is parsed only once.
local function prepare_plain_grant(batch, worker, first_fence)
  local sub = string.sub
  local ids, queues = batch.ids, batch.queues
  local prefix = KEYS[1] .. 't:'
  local keys = {}
  for i = 1, #ids do
    keys[i] = prefix .. ids[i]
  end
  local texts = redis.call('MGET', unpack(keys))
  local records, members, fences, reply, groups, seen = {}, {}, {}, {}, {}, {}
  local waited_ms = 0
  -- If the batch exceeds this many bytes, the fast path gives up and tasks/lib/grant_claims takes
  -- over.
  local bytes_left = LENGTH.PAGE
  local group, head, status_end, after_fence
  for i = 1, #ids do
    local id, text = ids[i], texts[i]
    -- The capture `()` gives the position after the last character that is valid in an ID.
    local is_id = #id == LENGTH.ID and string.match(id, '^[0-9a-v]*()') == LENGTH.ID + 1
    if not is_id or not text or seen[id] or bytes_left <= 0 then return nil end
    seen[id] = true
    bytes_left = bytes_left - #text

    if not group or queues[i] ~= group.queue or sub(text, 1, #head) ~= head then
      local name, reply_to
      head, status_end, name, reply_to = read_ready_head(text, queues[i])
      if not head then return nil end
      -- Build the rest of the record's first line, after the fencing token: attempt 1, 0 crashes,
      -- the current time, the worker, the reply list and no flags.
      after_fence = ' 1 0 ' .. now_text .. ' ' .. worker .. ' ' .. reply_to .. ' ' .. FLAG.NONE
      -- A group can be passed to add_event in place of a task.
      group = {
        queue = queues[i],
        name = name,
        version = '2',
        fence = '',
        first = i,
        last = i,
        bytes = 0,
      }
      groups[#groups + 1] = group
    end

    local fence = string.format('%d', first_fence + i - 1)
    local record = STATE.RUNNING .. '2 ' .. fence .. after_fence .. sub(text, status_end)
    fences[i] = fence
    members[i] = id .. '|' .. fence
    records[2 * i - 1], records[2 * i] = keys[i], record
    reply[2 * i - 1], reply[2 * i] = id, record
    group.last = i
    group.bytes = group.bytes + #text - status_end
    local created_ms = tonumber(sub(id, 1, LENGTH.TIME), 32)
    if created_ms < now then waited_ms = waited_ms + now - created_ms end
  end
  return {
    groups = groups,
    fences = fences,
    members = members,
    records = records,
    reply = reply,
    waited_ms = waited_ms,
  }
end

-- Claims the tasks of a batch. Returns {id, record, ...}, and how long the task in the middle of
-- the batch had been ready. Returns nil, without changing anything, if a task is not plain.
local function grant_plain(batch, request)
  redis.call('ZCARD', KEYS[1] .. 'lease') -- Fail before any write if this key is not a ZSET.
  local worker = string.match(request.claimant, '^[^:]+')
  local first_fence = next_fence(request.last_fence)
  local grant = prepare_plain_grant(batch, worker, first_fence)
  if not grant then return nil end

  for _, list in ipairs(batch.lists) do
    redis.call('LTRIM', list.key, string.format('%d', list.taken), '-1')
    rank_list(list.queue, list.name, list.head)
  end
  redis.call('MSET', unpack(grant.records))
  local lease_ms = tonumber(request.lease_ms)
  write_leases(grant.members, first_fence, request.claimant, request.nonce, lease_ms)
  for _, group in ipairs(grant.groups) do
    for i = group.first, group.last do
      group.fence = grant.fences[i]
      add_event(batch.ids[i], 'running', group, worker)
    end
    local size = group.last - group.first + 1
    change_counter(group.queue, 'ready', -size)
    change_counter(group.queue, 'bytes', -group.bytes)
    change_counter(group.queue, 'running', size)
    change_counter(group.queue, 'started', size)
  end
  local middle = math.ceil(#batch.ids / 2)
  change_counter(batch.queues[middle], 'waited_ms', grant.waited_ms)
  return grant.reply, math.max(0, now - ready_ms_of(batch.ids[middle]))
end

-- Returns whether the fast path can handle a claim request. If so, also returns the time of the
-- next timer.
local function check_plain_claim(request)
  local QUEUES_LENGTH_MAX = 200
  if #request.queues > QUEUES_LENGTH_MAX then return false end
  local root = KEYS[1]
  local code_version = string.match(request.served, '^ #(%x+)') or ''
  local rare_keys = redis.call(
    'EXISTS',
    root .. 'read-only',
    root .. 'limits',
    root .. 'pauses',
    root .. 'reroute:' .. code_version,
    root .. 'reroute:' .. string.match(request.claimant, '^[^:]*'),
    root .. 'held-offers:' .. string.match(request.claimant, '^[^/:]*'),
    root .. 'claim-preference'
  )
  -- Give up the fast path if any key listed above exists. The exception is `limits`, which matters
  -- only if a limit applies to a chosen ready list; see add_turns.
  request.has_limits = rare_keys == 1 and redis.call('EXISTS', root .. 'limits') == 1
  if rare_keys > 0 and not request.has_limits then return false end

  local next_due = tonumber(redis.call('ZRANGE', root .. 'due', '0', '0', 'WITHSCORES')[2])
  if next_due and next_due <= now then return false end
  local last_grant
  last_grant, request.last_fence, request.routes_version = read_claim_state(request.claimant)
  return not repeated_grant(last_grant, request.nonce), next_due
end

-- Tries to claim tasks on the fast path. Returns the reply of tasks/claim, or nil without changing
-- anything if the fast path does not apply. The caller must flush the counters and events.
local function claim_plain(request)
  local is_plain, next_due = check_plain_claim(request)
  local batch = is_plain and choose_batch(request)
  if not batch then return nil end
  local size = #batch.ids
  local peers = find_peers(request.claimant, request.served)
  -- If the tasks should be shared with idle worker processes, leave the claim to
  -- tasks/lib/grant_claims.
  if peers and size > peers.least and count_idle(peers) > 0 then return nil end
  local granted = {}
  local waited_ms = -1
  if size > 0 then
    granted, waited_ms = grant_plain(batch, request)
  end
  if not granted then return nil end
  if peers then note_claim(peers, size > 0) end
  local next_due_ms = next_due and math.floor(next_due - now) or -1
  local more = size == batch.want and 1 or 0
  return { granted, next_due_ms, more, tonumber(request.routes_version) or 0, waited_ms }
end

return { claim_plain = claim_plain }
