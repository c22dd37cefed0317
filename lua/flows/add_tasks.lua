--[[
flows/add_tasks: adds tasks and edges to a running flow, from one of its tasks or from outside.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id; "" for tasks without a flow that wait for others
ARGV[2]  member    "id|fence": the claim of the task that adds them; "" from outside; for ctx.spawn a request of
                   tasks/lib/spawn, and then the replies of tasks/spawn are possible too
ARGV[3]  force     "!" also while the fleet is read-only, else ""; a running task is not asked
ARGV[4]  mailbox   "" or who is told of the end of each of these tasks, see tasks/notify_on_completion
ARGV[5]  staged    "" or the id under which flows/stage_page has staged all steps
ARGV[6]  graph     JSON as in flows/stage_page, or ""
ARGV[7...]         steps and pending parents, see flows/lib/add_flow_tasks; their specs hold no edges, and a step with an
                   edge into it has pending parents or is the child of a single one
                   then amount, and edges, each: parent, child, <on><policy>, n (see flows/lib/edge_rules; "?" when the
                   child exists already), condition ("" for none; of an existing child only)
                   then, when steps are staged, amount, and pairs: a child that exists already, and how many
                   of the staged edges lead into it; then the same for parents that exist already. There are no
                   steps and pending parents then, and the edges are only those with "?" that could not be staged

Returns  {"ok"}    also for what an earlier call did: steps and edges that exist are skipped
         {"missing"}  there is no such flow
         {"ended", state}  it has ended, is being cancelled, or was not started: nothing was changed
         {"gap"}      nothing is staged under that id any more: nothing was changed
         {"stale"}    the claim is no longer held: nothing was changed
         {"different", id}  that id was enqueued with another name or other arguments, see tasks/lib/given_id
         {"unknown", id}  there is no such parent, or child: nothing was changed
         {"late", id, state}  that child no longer waits, or is an alternative: nothing was changed
         {"cycle", id, id, ...}  tasks would wait for each other for ever, each for the next: nothing was
                   changed
         an error STOPPED <who and why>: the fleet is read-only, nothing was changed

A parent that has ended counts at once. Only waiting tasks can be given a parent, or be part of a cycle. The
parent of a new task may be on another shard, see shards/lib/remote_waits; if it does not exist, it counts as cancelled.
]]
--- @include tasks/lib/finalize_task
--- @include lib/read_only
--- @include flows/lib/add_flow_tasks
--- @include tasks/lib/spawn
local ENDED = 'sfc'
local flow, mailbox, staged = ARG.flow, ARG.mailbox, ARG.staged
local flow_key = KEYS[1] .. 'flow:' .. flow
local known, is_new = {}, {} -- records of tasks that exist, by id; ids of steps that do not
-- A requeued task adds them during the first pass of a retry, which will count them and fire their edges.
local is_retrying = false

local function find_refusal()
  if flow ~= '' then
    local facts = redis.call('HMGET', flow_key, 'state', 'cancel', 'outcome')
    if not facts[1] then return { 'missing' } end
    is_retrying = facts[1] == 'retrying' and ARG.member ~= ''
    if facts[2] then return { 'ended', 'cancelled' } end
    if facts[1] ~= 'running' and not is_retrying then return { 'ended', facts[1] } end
    if facts[3] and ARG.member == '' then return { 'ended', facts[3] } end
  end
  if ARG.member == '' then return ARG.force == '' and read_only_error() or nil end
  if not redis.call('ZSCORE', KEYS[1] .. 'lease', string.match(ARG.member, '^%S+')) then
    return { 'stale' }
  end
  return nil
end

local function read_edges(at)
  local edges, amount = {}, tonumber(ARGV[at])
  for i = 1, amount do
    local first = at + 5 * (i - 1)
    edges[i] = {
      parent = ARGV[first + 1],
      child = ARGV[first + 2],
      kind = ARGV[first + 3],
      n = ARGV[first + 4],
      condition = ARGV[first + 5],
    }
  end
  return edges, at + 1 + 5 * amount
end

-- Returns {child, amount} of staged edges into existing tasks; or an error about one of these tasks.
local function read_joins(at)
  local joins = {}
  for i = 1, staged ~= '' and tonumber(ARGV[at]) or 0 do
    local id = ARGV[at + 2 * i - 1]
    local child = load_record(id)
    if not child then return nil, { 'unknown', id } end
    if child.state ~= STATE.WAITING or option(child, OPTION.FALLBACK_FOR) then
      return nil, { 'late', id, child.state }
    end
    known[id] = child
    joins[i] = { child = id, amount = tonumber(ARGV[at + 2 * i]) }
  end
  return joins, nil, at + 1 + 2 * #joins
end

local function load_once(id)
  if known[id] == nil and not is_new[id] then known[id] = load_record(id) or false end
  return known[id]
end

-- Returns the staged lists of edges from existing tasks, {parent, key, amount}; nil if one is not complete. Edges that
-- have to be looked at one by one are added to `edges` instead: those that may close a cycle, or come from outside.
-- The field copied has the keys of those.
local function read_staged_lists(at, edges, may_close_cycle)
  local lists = { copied = {} }
  for i = 1, staged ~= '' and tonumber(ARGV[at]) or 0 do
    local id, amount = ARGV[at + 2 * i - 1], tonumber(ARGV[at + 2 * i])
    local key, parent = staged_edges_key(staged, id), load_once(id)
    if redis.call('LLEN', key) ~= amount then return nil end
    if parent and option(parent, OPTION.FLOW) == flow and not may_close_cycle then
      lists[#lists + 1] = { parent = id, key = key, amount = amount }
    else
      lists.copied[#lists.copied + 1] = key
      for _, text in ipairs(redis.call('LRANGE', key, 0, -1)) do
        local child = string.sub(text, 1, 22)
        edges[#edges + 1] =
          { parent = id, child = child, kind = string.sub(text, 23, 24), n = string.sub(text, 25) }
        is_new[child] = true
      end
    end
  end
  return lists
end

-- Returns the edges that do not exist yet, or an error about one.
local function new_edges(edges)
  local found = {}
  for _, edge in ipairs(edges) do
    local parent, child = load_once(edge.parent), load_once(edge.child)
    local made = edge.n ~= '?' and child -- with its child, by an earlier call
    local is_remote = edge.n ~= '?'
      and staged == ''
      and parent == false
      and is_on_other_shard(edge.parent)
    if not (made or parent or is_new[edge.parent] or is_remote) then
      return nil, { 'unknown', edge.parent }
    end
    if not child and not is_new[edge.child] then return nil, { 'unknown', edge.child } end
    if not made and child and not is_new[edge.parent] then
      for _, text in ipairs(redis.call('LRANGE', KEYS[1] .. 'children:' .. edge.parent, 0, -1)) do
        made = made or string.sub(text, 1, 24) == edge.child .. edge.kind
      end
    end
    if not made then
      if child and (child.state ~= STATE.WAITING or option(child, OPTION.FALLBACK_FOR)) then
        return nil, { 'late', edge.child, child.state }
      end
      found[#found + 1] = edge
    end
  end
  return found, nil
end

-- Returns the path of a cycle that the edges would close, or nil. A task without parents closes none. The edges of
-- joins are in their lists already.
local function find_cycle(edges, joins)
  if #edges == 0 then return nil end -- no staged step waits for an existing task
  local children, has_parent, targets, suspects = {}, {}, {}, {}
  for _, edge in ipairs(edges) do
    children[edge.parent] = children[edge.parent] or {}
    table.insert(children[edge.parent], edge.child)
    has_parent[edge.child] = true
  end
  for _, edge in ipairs(edges) do
    if not is_new[edge.child] and (not is_new[edge.parent] or has_parent[edge.parent]) then
      if not targets[edge.child] then
        targets[edge.child] = {}
        suspects[#suspects + 1] = edge.child
      end
      targets[edge.child][edge.parent] = true
    end
  end
  for _, join in ipairs(joins) do
    if not targets[join.child] then suspects[#suspects + 1] = join.child end
    targets[join.child] = targets[join.child] or {}
  end
  for _, child in ipairs(suspects) do
    if targets[child][child] then return { child, child } end
    targets[child][child] = #joins > 0 or nil
    local path = get_waits().find_path(child, targets[child], children)
    if path then
      if path[1] ~= path[#path] then path[#path + 1] = path[1] end
      return path
    end
  end
  return nil
end

-- An existing task waits for so many edges more.
local function count_more(id, amount)
  local child, key = known[id], KEYS[1] .. 'pending-parents:' .. id
  if not has_flag(child, FLAG.HAS_PENDING_PARENTS) then
    redis.call('HSET', key, 'of', 1, 'left', 1) -- for its first edge, which was not counted
    add_flag(child, FLAG.HAS_PENDING_PARENTS)
    redis.call('SET', KEYS[1] .. 't:' .. child.id, format_record(child))
  end
  redis.call('HINCRBY', key, 'of', amount)
  redis.call('HINCRBY', key, 'left', amount)
end

-- Adds tasks that are cancelled when task `id` starts without them. Returns whether it may start without some.
local function add_unneeded(id, ids)
  local key = KEYS[1] .. 'pending-parents:' .. id
  local early = redis.call('HGET', key, 'early')
  if early == '2' then
    redis.call('HSET', key, 'rivals', (redis.call('HGET', key, 'rivals') or '') .. ids())
  end
  return early
end

-- An existing task waits for one edge more. Returns the end of the edge's text.
local function count_edge(edge)
  local key = KEYS[1] .. 'pending-parents:' .. edge.child
  count_more(edge.child, 1)
  local early = add_unneeded(edge.child, function()
    return edge.parent
  end) and '!' or ''
  if edge.condition == '' then return '0' .. early end
  local n = 'x' .. redis.call('HINCRBY', key, 'more', 1)
  redis.call('HSET', key, 'c' .. n, edge.condition)
  return n .. early
end

-- Appends a LIST to another one, or prepends that one if it is shorter. Returns the length that `to` had.
local function move_list(from, to)
  local amount, before = redis.call('LLEN', from), redis.call('LLEN', to)
  spend_work(WORK.PER_TRANSITION * math.min(amount, before) / 100)
  if amount > before then
    for left = before, 1, -2000 do
      redis.call('LPUSH', from, unpack(redis.call('RPOP', to, math.min(left, 2000))))
    end
    redis.call('RENAME', from, to)
  else
    for left = amount, 1, -2000 do
      redis.call('RPUSH', to, unpack(redis.call('LPOP', from, math.min(left, 2000))))
    end
  end
  return before
end

-- Stores the edges of one parent: texts, or one of read_staged_lists. If its end was propagated, they are added to
-- `at_once`; or to its field paged, if there are many or they wait for the next end of a requeued step.
local function add_edges(parent, texts, at_once)
  local task, key, before = known[parent], KEYS[1] .. 'children:' .. parent, nil
  if task == false then
    for _, text in ipairs(texts) do
      get_waits().add_remote(parent, text)
    end
    return
  end
  local over, is_step =
    task and string.find(ENDED, task.state, 1, true), task and option(task, OPTION.FLOW)
  if texts.key then
    before = move_list(texts.key, key)
  elseif not over or is_step then
    for first = 1, #texts, 2000 do
      before = redis.call('RPUSH', key, unpack(texts, first, math.min(first + 1999, #texts)))
        - #texts
    end
  end
  if not task then return end
  if not has_flag(task, FLAG.HAS_CHILDREN) and (not over or is_step) then
    add_flag(task, FLAG.HAS_CHILDREN)
    redis.call('SET', KEYS[1] .. 't:' .. parent, format_record(task), 'KEEPTTL')
  end
  if not over and not (is_step and has_flag(task, FLAG.END_PROPAGATED)) then return end
  local last = get_flows().last_of(task)
  local is_open = not string.find(ENDED, last.state, 1, true)
  if
    string.find(task.flags .. last.flags, 'y', 1, true)
    or is_open and not has_flag(last, FLAG.END_PROPAGATED)
  then
    return
  end
  if is_step then
    local own, of_last = unpack(redis.call('HMGET', KEYS[1] .. 'edge-progress', parent, last.id))
    if own or of_last and not string.find(of_last, '^%d+ l') then return end -- their list is still being fired
    if is_open or texts.key or #at_once + #texts > work_left / WORK.PER_TRANSITION then
      return table.insert(at_once.paged, { task, before })
    end
  end
  for _, text in ipairs(texts) do
    at_once[#at_once + 1] = { task = last, text = text }
  end
end

local function write_edges(edges, lists)
  local by_parent, order, at_once = {}, {}, { paged = {} }
  for _, edge in ipairs(edges) do
    if edge.n == '?' then edge.n = count_edge(edge) end
    if not by_parent[edge.parent] then
      by_parent[edge.parent] = {}
      order[#order + 1] = edge.parent
    end
    table.insert(by_parent[edge.parent], edge.child .. edge.kind .. edge.n)
  end
  for _, parent in ipairs(order) do
    add_edges(parent, by_parent[parent], at_once)
  end
  for _, list in ipairs(lists) do
    add_edges(list.parent, list, at_once)
  end
  for _, key in ipairs(lists.copied) do
    redis.call('UNLINK', key)
  end
  return at_once
end

-- Writes steps that do not exist, with the flag m when they have children. Returns those that wait for nothing.
local function write_new_steps(steps, edges)
  local has_children, ids, roots = {}, {}, {}
  for _, edge in ipairs(edges) do
    has_children[edge.parent] = true
    roots[edge.child] = false
  end
  local adder = flow ~= '' and ARG.member ~= '' and load_record(string.sub(ARG.member, 1, 22))
  for i, step in ipairs(steps) do
    if adder and option(adder, OPTION.CALLBACK) then step.spec = step.spec .. ' E=x' end
    if has_children[step.id] then add_flag(step, FLAG.HAS_CHILDREN) end
    if adder and string.find(ARG.member, ' ', 1, true) then add_flag(step, FLAG.SPAWNED_IN_FLOW) end
    if is_retrying then add_flag(step, FLAG.END_PROPAGATED) end
    step.mailbox = mailbox ~= '' and mailbox or nil
    ids[i] = step.id
    if flow == '' then redis.call('ZADD', KEYS[1] .. 'waiting', now, step.id) end
  end
  if not write_steps(steps) then return nil end
  if flow ~= '' and #ids > 0 then
    redis.call('RPUSH', flow_key .. ':ids', unpack(ids))
    redis.call('HINCRBY', flow_key, 'total', #ids)
    redis.call('HINCRBY', flow_key, 'left', is_retrying and 0 or #ids)
    add_callbacks(flow_key, callbacks_among(steps))
  end
  local roots_added = {}
  for _, step in ipairs(steps) do
    -- an alternative waits for a failure, a callback for the end of the flow
    if
      roots[step.id] == nil
      and not string.find(step.spec, ' a=', 1, true)
      and callbacks_among({ step }) == ''
    then
      roots_added[#roots_added + 1] = step.id
    end
  end
  -- they become first tasks of the flow, which a retry starts again
  if flow ~= '' then
    for _, id in ipairs(roots_added) do
      redis.call('RPUSH', KEYS[1] .. 'children:' .. flow, id .. 'af')
    end
  end
  return roots_added
end

-- Returns the ids, in a row, of staged tasks with an edge to a task.
local function staged_parents_of(child, amount)
  local found, ids = {}, redis.call('LRANGE', KEYS[1] .. 'flow:' .. staged .. ':ids', 0, -1)
  if amount == #ids then return table.concat(ids) end -- all of them, as in a map
  for _, id in ipairs(ids) do
    for _, edge in ipairs(redis.call('LRANGE', KEYS[1] .. 'children:' .. id, 0, -1)) do
      if string.sub(edge, 1, 22) == child then found[#found + 1] = id end
    end
  end
  return table.concat(found)
end

-- Makes the staged tasks part of the flow. Returns the flow as a parent of new first tasks, and how many were added.
local function merge_staged(joins)
  local key, roots = KEYS[1] .. 'flow:' .. staged, KEYS[1] .. 'children:' .. flow
  local amount, started = redis.call('LLEN', key .. ':ids'), redis.call('LLEN', roots)
  for _, join in ipairs(joins) do
    count_more(join.child, join.amount)
    add_unneeded(join.child, function()
      return staged_parents_of(join.child, join.amount)
    end)
  end
  move_list(key .. ':ids', flow_key .. ':ids')
  for page = 0, redis.call('LLEN', key .. ':graph') - 1 do
    redis.call('RPUSH', flow_key .. ':graph', '@' .. staged .. page)
  end
  move_list(KEYS[1] .. 'children:' .. staged, roots)
  redis.call('HINCRBY', flow_key, 'total', amount)
  redis.call('HINCRBY', flow_key, 'left', is_retrying and 0 or amount)
  add_callbacks(flow_key, redis.call('HGET', key, 'callbacks') or '')
  redis.call('HSET', flow_key, 'g:' .. staged, amount, 'merged', now)
  redis.call('UNLINK', key)
  redis.call('ZREM', KEYS[1] .. 'flows:ended', staged)
  redis.call('SREM', KEYS[1] .. 'flows:staged', staged)
  -- the flow's edges are being fired just now, which will include the new ones
  if redis.call('HEXISTS', KEYS[1] .. 'edge-progress', flow) == 1 then return {}, amount end
  return { { id = flow, ended = 's', flow = flow, edges_done = started } }, amount
end

local function is_outside_flow(id)
  return known[id] == false or known[id] and option(known[id], OPTION.FLOW) ~= flow
end

-- Outside a flow nothing else keeps the records of the tasks that a task depends on.
local function keep_parents(edges)
  for _, edge in ipairs(edges) do
    local child = (flow == '' or is_outside_flow(edge.parent)) and load_record(edge.child)
    if child and flow ~= '' then -- for flows/lib/retry_flow
      local key = KEYS[1] .. 'pending-parents:' .. child.id
      local text = edge.parent .. child.id .. edge.kind .. edge.n
      redis.call('HSET', key, 'outside', (redis.call('HGET', key, 'outside') or '') .. text .. ' ')
    end
    if child and (flow ~= '' or not string.find(ENDED, child.state, 1, true)) then
      get_retention().need(child, edge.parent, false)
    end
  end
end

local function add_all()
  if staged ~= '' and redis.call('HEXISTS', flow_key, 'g:' .. staged) == 1 then return { 'ok' } end
  local refused = find_refusal()
  if refused then return refused end
  if staged ~= '' and redis.call('HGET', KEYS[1] .. 'flow:' .. staged, 'state') ~= 'staged' then
    return { 'gap' }
  end
  local steps, needs_at = read_steps(7)
  local digest = flow == '' and steps[1] and string.match(steps[1].spec, ' I=(%x+)') -- then it is the only step
  if digest then
    --- @include tasks/lib/given_id
    local is_same = is_same_request(steps[1].id, digest, steps[1].spec, steps[1].args)
    if is_same ~= nil then return is_same and { 'ok' } or { 'different', steps[1].id } end
  end
  local new = {}
  for _, step in ipairs(steps) do
    if not load_once(step.id) then
      new[#new + 1], is_new[step.id] = step, true
      known[step.id] = nil
    end
  end
  local all_pending, edges_at = read_pending_parents(needs_at)
  local requested, joins_at = read_edges(edges_at)
  local joins, invalid, lists_at = read_joins(joins_at)
  if invalid then return invalid end
  local lists = read_staged_lists(lists_at, requested, #requested + #joins > 0)
  if not lists then return { 'gap' } end
  local edges, wrong = new_edges(requested)
  if wrong then return wrong end
  local path = find_cycle(edges, joins)
  if path then return { 'cycle', unpack(path) } end
  if #new == 0 and #edges == 0 and staged == '' then return { 'ok' } end
  local roots_added = write_new_steps(new, edges)
  if not roots_added then return { 'unknown', new[1].id } end
  for _, pending in ipairs(all_pending) do
    if is_new[pending.child] then write_pending_parents(pending) end
  end
  local roots, added = {}, #new
  if staged ~= '' then
    roots, added = merge_staged(joins)
  end
  if flow ~= '' and (ARG.graph ~= '' or staged ~= '') then
    if ARG.graph ~= '' then redis.call('RPUSH', flow_key .. ':graph', ARG.graph) end
    add_event(
      flow,
      'flow-tasks-added',
      { version = 1, fence = '0', queue = '-', name = redis.call('HGET', flow_key, 'name') or '-' },
      tostring(added)
    )
  end
  local at_once = write_edges(edges, lists)
  if not is_retrying then get_flows().add_tasks(flow, roots_added, at_once) end
  if #roots > 0 and not is_retrying then get_flows().propagate(roots) end
  for _, late in ipairs(is_retrying and {} or at_once.paged) do
    get_flows().fire_late(late[1], late[2])
  end
  keep_parents(edges)
  return { 'ok' }
end

local answer = string.find(ARG.member, ' ', 1, true) and spawn_child(ARG.member, add_all)
  or add_all()
flush_changes()
return answer
