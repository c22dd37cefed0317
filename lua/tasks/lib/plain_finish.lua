--[[
tasks/lib/plain_finish: stores the results of plain tasks that succeeded in their first run.

This is the fast path of tasks/finish. A *plain* task uses no limit, tenant, flow,
timer or step; see "Plain tasks" in lua/README.md. A task that differs only in its limits
qualifies too. The caller must then end the batch of limits/lib/limit_state.

The record of such a task begins with "r2 <fence>"; see tasks/lib/record. "r" means running. The
digit is the record's version: 1 when enqueued, 2 when claimed, and 3 when finished.

The text after the fence, up to the "{" of the arguments, is called the *head*. Tasks that were
claimed together usually have the same head. Consecutive tasks with the same head form a *group*, so
that the head is parsed only once.
]]
--- @import now, now_text from lib/clock
--- @import add_event from lib/event
--- @import add_to_history, count_attempts from history/lib/writer
--- @import limits/lib/limit_state as limits
--- @import limits/lib/ordered_waiting as order
--- @import keep_results from tasks/lib/keep_results
--- @import mark_gone from tasks/lib/mark_gone
--- @import read_plain_spec from tasks/lib/plain_spec
--- @import change_counter from tasks/lib/queue
--- @import notify_reply_lists from tasks/lib/reply_lists
--- @import list_spare from tasks/lib/spare_data

-- Splits the `outcomes` arguments of tasks/finish into four lists: claims ("id|fence"), task IDs,
-- record keys and results. Returns nil if a task did not succeed, appears twice, or has a result
-- too large to store in its record.
local function read_plain_outcomes(values, first)
  local prefix = KEYS[1] .. 't:'
  local members, ids, keys, results, seen = {}, {}, {}, {}, {}
  local count = 0
  for at = first, #values, 4 do
    local kind = values[at]
    local member = values[at + 1]
    local result = values[at + 3]
    local id = string.sub(member, 1, LENGTH.ID)
    if kind ~= OUTCOME.SUCCEEDED or seen[id] then return nil end
    if result == '' or #result > LENGTH.INLINE_MAX then return nil end
    seen[id] = true
    count = count + 1
    members[count] = member
    ids[count] = id
    keys[count] = prefix .. id
    results[count] = result
  end
  return members, ids, keys, results
end

-- Like read_plain_spec, but accepts the limits of a task whose `flags` are all about limits.
local function read_spec(spec, flags)
  local OTHER_FLAG = '[^'
    .. FLAG.HOLDS_PERMITS
    .. FLAG.EXCLUSIVE
    .. FLAG.PAID_LIMITS
    .. FLAG.HAS_PLACE
    .. ']'
  if flags == FLAG.NONE then return read_plain_spec(spec) end
  if string.find(flags, OTHER_FLAG) then return nil end
  return read_plain_spec((string.gsub(spec, ' ' .. OPTION.LIMITS .. '=[^ ]*', '')))
end

-- Parses a record into a group: a table of the values that consecutive, similar tasks share.
-- Returns nil unless the task is in its first run and qualifies for the fast path.
local function read_plain_group(text, head_start, release, has_room)
  -- This pattern matches a record from after its fencing token up to the "{" of its arguments. It
  -- requires attempt 1 and 0 crashes. It captures the whole match, the start time, the worker, the
  -- reply list, the flags and the spec line.
  local HEAD = '^( 1 0 (%d+) ([^ \n]+) ([^ \n]+) ([^ \n]+)\n([^\n]+)\n{)'
  local head, since, worker, reply_to, flags, spec = string.match(text, HEAD, head_start)
  if not head then return nil end
  local queue, name, options = read_spec(spec, flags)
  if not queue then return nil end

  -- This is result_ttl_ms of tasks/lib/expiring_record, for a task without steps.
  local ttl_ms = 'KEPT_RESULTS.PROMISED_MS'
  local mark_short_lived = nil
  local ttl_s = options ~= '' and string.match(options, ' ' .. OPTION.RESULT_TTL .. '=([^ ]*)')
  if ttl_s then
    if #ttl_s > 10 or not string.find(ttl_s, '^%d+$') then return nil end
    ttl_ms = string.format('%d', 1000 * math.max(5, tonumber(ttl_s)))
    if tonumber(ttl_ms) < REPEAT.WINDOW_MS then mark_short_lived = mark_gone end
  end
  local duration_ms = math.max(0, now - tonumber(since))
  local priority = options ~= '' and string.match(options, ' ' .. OPTION.PRIORITY .. '=[0-3]')
  -- The history line for a first attempt with no cost and no errors; see history/lib/writer.
  local SUMMARY = STATE.SUCCEEDED .. ' %s %s %d 1 0 %s %s %s %s%s\t[]'
  return {
    summary = string.format(
      SUMMARY,
      now_text,
      since,
      duration_ms,
      worker,
      release,
      queue,
      name,
      priority or ''
    ),
    duration_ms = duration_ms,
    head = head,
    new_head = ' 1 0 ' .. now_text .. ' ' .. worker .. ' ' .. reply_to .. ' -\n' .. spec .. '\n{',
    ttl_ms = ttl_ms,
    keeps_values = has_room and not ttl_s,
    mark_gone = mark_short_lived,
    size = 0,
    flags = flags,
    spec = spec,
    reply_to = reply_to,
    messages = reply_to ~= '-' and {},
    -- The following fields let the group be passed to add_event in place of a task.
    queue = queue,
    name = name,
    version = '3',
    fence = '',
  }
end

-- Parses the records of claimed tasks. Returns two lists with an item per claim:
-- - the values that the task shares with similar tasks; see read_plain_group
-- - the offset in the record at which the task's arguments begin
-- Returns nil if any claim is no longer held or does not qualify for the fast path. `kept_bytes` is
-- the value of STRING kept-results:bytes; see tasks/lib/keep_results.
local function group_plain_claims(members, texts, release, kept_bytes)
  local has_room = (tonumber(kept_bytes) or 0) < KEPT_RESULTS.BYTES_MAX
  local sub = string.sub
  local FIRST_RUN = STATE.RUNNING .. '2 '
  -- Members of ZSET lease include the fencing token, so a claim that another worker has taken over
  -- shows up as missing.
  local leased = redis.call('ZMSCORE', KEYS[1] .. 'lease', unpack(members))
  local groups, head_ends = {}, {}
  local group
  for i = 1, #members do
    local text = texts[i]
    if not leased[i] or not text or sub(text, 1, #FIRST_RUN) ~= FIRST_RUN then return nil end
    local fence_length = #members[i] - (LENGTH.ID + 1)
    local fence_end = #FIRST_RUN + fence_length
    if not group or sub(text, fence_end + 1, fence_end + #group.head) ~= group.head then
      group = read_plain_group(text, fence_end + 1, release, has_room)
      if not group then return nil end
    end
    group.size = group.size + 1
    groups[i] = group
    head_ends[i] = fence_end + #group.head
  end
  return groups, head_ends
end

-- Frees the permits of a group's tasks, and their places under an ordered limit. The group ends
-- with ids[last].
local function leave_limits(group, ids, last)
  local task = {
    state = STATE.RUNNING,
    version = 2,
    queue = group.queue,
    name = group.name,
    options = string.sub(group.spec, #group.queue + #group.name + 2),
  }
  limits.begin_batch()
  for i = last - group.size + 1, last do
    task.id = ids[i]
    task.flags = group.flags
    limits.release(task)
    if task.flags == FLAG.HAS_PLACE then order.leave(task) end
  end
end

-- Does what is needed only once for a group, after its records are stored.
local function report_plain_group(group, release, ids, last)
  if group.flags ~= FLAG.NONE then leave_limits(group, ids, last) end
  if group.messages then notify_reply_lists(group.reply_to, group.messages) end
  if group.spare_results then
    list_spare('results', table.concat(group.spare_results, ' '), tonumber(group.ttl_ms))
  end
  change_counter(group.queue, 'running', -group.size)
  change_counter(group.queue, 'succeeded', group.size)
  count_attempts(group.name, release, 'succeeded', group.duration_ms, group.size)
end

-- Tries to store results on the fast path. `values` holds the `outcomes` arguments of tasks/finish,
-- starting at index `first`. Returns a status per task, or nil without changing anything if the
-- fast path does not apply. The caller must flush the counters, history and events.
local function finish_plain(values, first, release)
  local members, ids, keys, results = read_plain_outcomes(values, first)
  if not members then return nil end
  if #members == 0 then return {} end
  -- Read the state of the memory in the same MGET as the records, to save commands.
  keys[#members + 1] = KEYS[1] .. 'short-of-memory'
  keys[#members + 2] = KEYS[1] .. 'kept-results:bytes'
  local texts = redis.call('MGET', unpack(keys))
  local is_short_of_memory = texts[#members + 1]
  local groups, head_ends = group_plain_claims(members, texts, release, texts[#members + 2])
  if not groups then return nil end

  -- ZREM must be the first write. It needs no memory, so Redis then allows the script's other
  -- writes even at maxmemory.
  redis.call('ZREM', KEYS[1] .. 'lease', unpack(members))
  local sub = string.sub
  local statuses = {}
  local kept_ids, kept_bytes = {}, 0
  for i = 1, #members do
    local group = groups[i]
    local fence = sub(members[i], LENGTH.ID + 2)
    local args = sub(texts[i], head_ends[i] + 1)
    local text = STATE.SUCCEEDED .. '3 ' .. fence .. group.new_head .. args .. '\n' .. results[i]
    if group.keeps_values and results[i] ~= 'null' then
      local KEPT_S = '86400' -- KEPT_RESULTS.MS in seconds, as a string to save its conversion.
      redis.call('SET', keys[i], text, 'EX', KEPT_S)
      kept_ids[#kept_ids + 1] = ids[i]
      kept_bytes = kept_bytes + #text
    else
      redis.call('SET', keys[i], text, 'PX', group.ttl_ms)
    end
    if #args >= LENGTH.SPARE_ARGUMENTS_MIN then
      list_spare('arguments', ids[i], tonumber(group.ttl_ms))
    end
    if is_short_of_memory and results[i] == 'null' then
      group.spare_results = group.spare_results or {}
      table.insert(group.spare_results, ids[i])
    end
    if group.mark_gone then group.mark_gone(ids[i], fence) end
    if group.messages then group.messages[#group.messages + 1] = ids[i] .. '\n' .. text end
    group.fence = fence
    add_event(ids[i], 'succeeded', group, '')
    add_to_history(group.summary, ids[i])
    local is_last_of_group = group ~= groups[i + 1]
    if is_last_of_group then report_plain_group(group, release, ids, i) end
    statuses[i] = 'ok'
  end
  if kept_bytes > 0 then keep_results(table.concat(kept_ids), kept_bytes) end
  return statuses
end

return { finish_plain = finish_plain }
