--[[
tasks/lib/plain_claim: claims new plain tasks, if all that the claimant could take are in one list.

This is the short path of tasks/claim and tasks/finish, see "Plain tasks" in lua/README.md. It reads their ARGV[1] to ARGV[6].
]]
--- @include tasks/lib/lease
-- Returns queue, name and options of a spec line, unless it has an option that a claim or a success has to act on.
local function read_plain_spec(spec)
  local queue, name, options = string.match(spec, '^([^ ]+) ([^ ]+)(.*)')
  if queue and (options == '' or not string.find(options, ' [^bCghKmprty]')) then
    return queue, name, options
  end
end

-- Returns the only list that the claimant may take from, and its queue; false if there is none, nil if there may be more.
local function find_only_list(queues, served)
  local LISTS_MAX, only, only_queue = 8, false, nil
  for queue in string.gmatch(queues, '[^ ]+') do
    local lists = redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. queue, '0', '7')
    if #lists == LISTS_MAX then return nil end
    for _, list in ipairs(lists) do
      if string.sub(list, -1) == '~' then return nil end
      if string.find(served, ' ' .. string.sub(list, 2) .. ' ', 1, true) then
        if only then return nil end
        only, only_queue = list, queue
      end
    end
  end
  return only, only_queue
end

-- Whether a limit applies to all tasks of a list, see limits/lib/limit_state.
local function has_limit(queue, list)
  local found = redis.pcall(
    'HMGET',
    KEYS[1] .. 'limits',
    'queue',
    'queue:' .. queue,
    'task',
    'task:' .. string.match(list, '^.([^@]*)')
  )
  return found.err or found[1] or found[2] or found[3] or found[4]
end

-- Returns what grant_claims returns and whether the list has more; or nil, and then nothing was changed.
local function grant_plain(queue, list, want)
  local sub, prefix, key = string.sub, KEYS[1] .. 't:', KEYS[1] .. 'ready:' .. queue .. ':' .. list
  local ids, keys = redis.call('LRANGE', key, '0', ARGV[3]), {}
  local next_entry = table.remove(ids, want + 1)
  for i, id in ipairs(ids) do
    keys[i] = prefix .. id
  end
  if #ids == 0 or redis.call('ZCARD', KEYS[1] .. 'lease') < 0 then return nil end -- ZCARD fails at a foreign key
  local texts, first = redis.call('MGET', unpack(keys)), next_fence()
  local worker, task = string.match(ARGV[1], '^[^:]+'), { version = '2', queue = queue }
  local sets, members, fences, reply, seen, bytes, waited_ms = {}, {}, {}, {}, {}, 0, 0
  local bytes_left = 256 * 1024 -- as in tasks/lib/grant_claims, which takes over if the tasks do not fit
  local head, status_end, status -- most records begin like the one before them, up to the "{" of their arguments
  for i, id in ipairs(ids) do
    local text = texts[i]
    if
      bytes_left <= 0
      or not text
      or seen[id]
      or #id ~= 22
      or string.match(id, '^[0-9a-v]*()') ~= 23
    then
      return nil
    end
    bytes_left = bytes_left - #text
    if not head or sub(text, 1, #head) ~= head then
      local rest, spec
      head, rest, status_end, spec = string.match(text, '^(q1([^\n]*)()\n([^\n]+)\n{)')
      local mailbox = head
        and (rest == '' and '-' or string.match(rest, '^ 0 0 0 0 %- ([^ ]+) %-$'))
      if not mailbox then return nil end
      local own_queue, name = read_plain_spec(spec)
      if own_queue ~= queue or name ~= (task.name or name) then return nil end
      task.name, status = name, ' 1 0 ' .. now_text .. ' ' .. worker .. ' ' .. mailbox .. ' -'
    end
    local fence = string.format('%d', first + i - 1)
    local record = 'r2 ' .. fence .. status .. sub(text, status_end)
    seen[id], fences[i], members[i], bytes =
      true, fence, id .. '|' .. fence, bytes + #text - status_end
    sets[2 * i - 1], sets[2 * i], reply[2 * i - 1], reply[2 * i] = keys[i], record, id, record
    waited_ms = waited_ms + math.max(0, now - tonumber(sub(id, 1, 9), 32))
  end
  redis.call('LTRIM', key, string.format('%d', #ids), '-1')
  rank_list(queue, list, next_entry)
  redis.call('MSET', unpack(sets))
  write_leases(members, first, ARGV[1], ARGV[2], tonumber(ARGV[4]))
  for i, id in ipairs(ids) do
    task.fence = fences[i]
    add_event(id, 'running', task, worker)
  end
  change_counter(queue, 'ready', -#ids)
  change_counter(queue, 'bytes', -bytes)
  change_counter(queue, 'running', #ids)
  change_counter(queue, 'started', #ids)
  change_counter(queue, 'waited_ms', waited_ms)
  return reply, math.max(0, now - ready_ms_of(ids[math.ceil(#ids / 2)])), next_entry
end

-- Returns the reply of tasks/claim; or nil, and then nothing was changed. The caller writes counters and events.
-- wake: whether to leave a marker for another worker if the list has more.
local function claim_plain(wake)
  local root, want = KEYS[1], tonumber(ARGV[3])
  if #ARGV[5] > 200 then return nil end
  local rare = redis.call(
    'EXISTS',
    root .. 'read-only',
    root .. 'limits',
    root .. 'pauses',
    root .. 'reroute:' .. (string.match(ARGV[6], '^ #(%x+)') or ''),
    root .. 'claim-preference'
  )
  if rare > 1 or rare == 1 and redis.call('EXISTS', root .. 'limits') == 0 then return nil end
  local next_due = tonumber(redis.call('ZRANGE', root .. 'due', '0', '0', 'WITHSCORES')[2])
  if next_due and next_due <= now or get_last_grant(ARGV[1], ARGV[2]) then return nil end
  local list, queue = find_only_list(ARGV[5], ARGV[6])
  if
    list == nil
    or list and (get_queue_settings(queue).paused or rare == 1 and has_limit(queue, list))
  then
    return nil
  end
  local reply, waited_ms, has_more = {}, -1, nil
  if list then
    reply, waited_ms, has_more = grant_plain(queue, list, want)
  end
  if not reply then return nil end
  if wake and has_more then wake_workers(queue, list, 1, true) end
  return {
    reply,
    next_due and math.floor(next_due - now) or -1,
    #reply == 2 * want and 1 or 0,
    redis.call('SCARD', root .. 'routes'),
    waited_ms,
  }
end
