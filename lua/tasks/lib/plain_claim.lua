--[[
tasks/lib/plain_claim: quickly claims simple, newly enqueued tasks from a single ready list.

This is the fast path for claiming in tasks/claim and tasks/finish. A *plain* task
uses no limit, tenant, flow, timer or step; see "Plain tasks" in lua/README.md.

A `request` is a table of the arguments of tasks/claim, keyed by name. check_plain_claim adds
`last_fence` and `routes_version` to it. See tasks/lib/record for the record format.
]]
--- @import now, now_text from lib/clock
--- @import add_event from lib/event
--- @import count_idle, find_peers, note_claim from tasks/lib/idle_peers
--- @import next_fence, read_claim_state, repeated_grant, write_leases from tasks/lib/lease
--- @import read_plain_spec from tasks/lib/plain_spec
--- @import change_counter, get_queue_settings from tasks/lib/queue
--- @import rank_list, ready_ms_of, wake_workers from tasks/lib/ready_lists

-- Chooses the ready list to claim from next. Returns three values:
-- - the list, or nil if this quick search finds none (tasks/lib/grant_claims searches fully)
-- - the list's queue
-- - whether other lists may also have tasks for the caller
local function find_best_list(queues, served)
  local LISTS_MAX = 8
  local best, best_queue
  for queue in string.gmatch(queues, '[^ ]+') do
    local lists = redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. queue, '0', '7')
    for _, list in ipairs(lists) do
      local has_tenants = string.sub(list, -1) == '~'
      local is_served = string.find(served, ' ' .. string.sub(list, 2) .. ' ', 1, true)
      if has_tenants or (best and is_served) then return best, best_queue, true end
      if is_served then
        best = list
        best_queue = queue
      end
    end
    if #lists == LISTS_MAX then return best, best_queue, true end
  end
  return best, best_queue, false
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

-- Builds the new records and the reply for claiming `ids`, without writing to Redis. Returns nil
-- unless all the tasks qualify for the fast path and have the same name.
local function prepare_plain_grant(queue, ids, worker, last_fence)
  local sub = string.sub
  local prefix = KEYS[1] .. 't:'
  local keys = {}
  for i = 1, #ids do
    keys[i] = prefix .. ids[i]
  end
  local texts = redis.call('MGET', unpack(keys))
  local first_fence = next_fence(last_fence)
  local records, members, fences, reply, seen = {}, {}, {}, {}, {}
  local bytes, waited_ms = 0, 0
  -- If the batch exceeds this many bytes, the fast path gives up and tasks/lib/grant_claims takes
  -- over.
  local bytes_left = LENGTH.PAGE
  local head, status_end, common_name, after_fence
  for i, id in ipairs(ids) do
    local text = texts[i]
    -- The capture `()` gives the position after the last character that is valid in an ID.
    local is_id = #id == LENGTH.ID and string.match(id, '^[0-9a-v]*()') == LENGTH.ID + 1
    if not is_id or not text or seen[id] or bytes_left <= 0 then return nil end
    seen[id] = true
    bytes_left = bytes_left - #text

    -- Parse the record's head (its status and spec lines) only if it differs from the previous
    -- record's head. In most batches, the heads are identical.
    if not head or sub(text, 1, #head) ~= head then
      local name, reply_to
      head, status_end, name, reply_to = read_ready_head(text, queue)
      common_name = common_name or name
      if not head or name ~= common_name then return nil end
      -- Build the rest of the record's first line, after the fencing token: attempt 1, 0 crashes,
      -- the current time, the worker, the reply list and no flags.
      after_fence = ' 1 0 ' .. now_text .. ' ' .. worker .. ' ' .. reply_to .. ' ' .. FLAG.NONE
    end

    local fence = string.format('%d', first_fence + i - 1)
    local record = STATE.RUNNING .. '2 ' .. fence .. after_fence .. sub(text, status_end)
    fences[i] = fence
    members[i] = id .. '|' .. fence
    records[2 * i - 1], records[2 * i] = keys[i], record
    reply[2 * i - 1], reply[2 * i] = id, record
    bytes = bytes + #text - status_end
    local created_ms = tonumber(sub(id, 1, LENGTH.TIME), 32)
    if created_ms < now then waited_ms = waited_ms + now - created_ms end
  end
  return {
    name = common_name,
    first_fence = first_fence,
    fences = fences,
    members = members,
    records = records,
    reply = reply,
    bytes = bytes,
    waited_ms = waited_ms,
  }
end

-- Claims the first tasks of a ready list. Returns {id, record, ...}, how long the task in the
-- middle of the batch had been ready, and whether the list has more tasks. Returns nil, without
-- changing anything, if the fast path cannot handle the claim.
local function grant_plain(queue, list, request, peers, has_other_lists)
  local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list
  -- Read one extra entry. It becomes the list's head, which determines the list's score in the
  -- queue's index.
  local ids = redis.call('LRANGE', key, '0', request.want)
  local next_entry = table.remove(ids, tonumber(request.want) + 1)
  local needs_other_lists = has_other_lists and #ids < tonumber(request.want)
  if #ids == 0 or needs_other_lists then return nil end
  -- If the tasks should be shared with idle worker processes, leave the claim to
  -- tasks/lib/grant_claims.
  if peers and #ids > peers.least and count_idle(peers) > 0 then return nil end
  redis.call('ZCARD', KEYS[1] .. 'lease') -- Fail before any write if this key is not a ZSET.
  local worker = string.match(request.claimant, '^[^:]+')
  local grant = prepare_plain_grant(queue, ids, worker, request.last_fence)
  if not grant then return nil end

  redis.call('LTRIM', key, string.format('%d', #ids), '-1')
  rank_list(queue, list, next_entry)
  redis.call('MSET', unpack(grant.records))
  local lease_ms = tonumber(request.lease_ms)
  write_leases(grant.members, grant.first_fence, request.claimant, request.nonce, lease_ms)
  local task = { version = '2', queue = queue, name = grant.name, fence = '' }
  for i, id in ipairs(ids) do
    task.fence = grant.fences[i]
    add_event(id, 'running', task, worker)
  end
  change_counter(queue, 'ready', -#ids)
  change_counter(queue, 'bytes', -grant.bytes)
  change_counter(queue, 'running', #ids)
  change_counter(queue, 'started', #ids)
  change_counter(queue, 'waited_ms', grant.waited_ms)
  local middle_id = ids[math.ceil(#ids / 2)]
  return grant.reply, math.max(0, now - ready_ms_of(middle_id)), next_entry ~= nil
end

-- Returns whether the fast path can handle a claim request. If so, also returns the time of the
-- next timer, and the results of find_best_list.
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
  -- only if a limit applies to the chosen ready list. That case is checked below.
  local has_only_limits = rare_keys == 1 and redis.call('EXISTS', root .. 'limits') == 1
  if rare_keys > 0 and not has_only_limits then return false end

  local next_due = tonumber(redis.call('ZRANGE', root .. 'due', '0', '0', 'WITHSCORES')[2])
  if next_due and next_due <= now then return false end
  local last_grant
  last_grant, request.last_fence, request.routes_version = read_claim_state(request.claimant)
  if repeated_grant(last_grant, request.nonce) then return false end

  local list, queue, has_other_lists = find_best_list(request.queues, request.served)
  if not list then return not has_other_lists, next_due end
  if get_queue_settings(queue).paused then return false end
  if has_only_limits and has_limit(queue, list) then return false end
  return true, next_due, list, queue, has_other_lists
end

-- Tries to claim tasks on the fast path. Returns the reply of tasks/claim, or nil without changing
-- anything if the fast path does not apply. With `wakes_others`, another worker is woken if tasks
-- are left. The caller must flush the counters and events.
local function claim_plain(request, wakes_others)
  local is_plain, next_due, list, queue, has_other_lists = check_plain_claim(request)
  if not is_plain then return nil end
  -- The fast path handles a single ready list. Give up if the claim would have to alternate between
  -- lists, or wake workers for other lists.
  local is_one_turn = tonumber(request.want) <= LENGTH.TURN_MAX
  if has_other_lists and (wakes_others or not is_one_turn) then return nil end
  local peers = find_peers(request.claimant, request.served)
  local granted = {}
  local waited_ms = -1
  if list then
    local has_more
    granted, waited_ms, has_more = grant_plain(queue, list, request, peers, has_other_lists)
    if not granted then return nil end
    if wakes_others and has_more then wake_workers(queue, list, 1, true) end
  end
  if peers then note_claim(peers, #granted > 0) end
  local next_due_ms = next_due and math.floor(next_due - now) or -1
  local more = #granted == 2 * tonumber(request.want) and 1 or 0
  return { granted, next_due_ms, more, tonumber(request.routes_version) or 0, waited_ms }
end

return { claim_plain = claim_plain }
