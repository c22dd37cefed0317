--[[
flows/add_tasks: adds tasks and edges to a running flow.

The caller is one of the flow's tasks, or a client. The script also creates tasks that have
`depends_on` but belong to no flow.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID, or "" for tasks that belong to no flow
ARGV[2]  member    the calling task's claim, as "<task ID>|<fencing token>", or "" for a client.
                   ctx.spawn passes a spawn request instead (see journal/lib/spawn), and may also get
                   the replies of tasks/spawn.
ARGV[3]  on_full   what to do if a queue is full, as in tasks/enqueue. Flows always pass "force".
ARGV[4]  reply_to  the reply list to notify when each new task ends, or "" to notify nobody
ARGV[5]  staged    normally "". If there are too many tasks for one call, upload them with
                   flows/stage_page first, and pass the ID of that upload.
ARGV[6]  graph     the new part of the graph as JSON (see flows/stage_page), or "" with `staged`
ARGV[7]  succeeded  the concatenated IDs of parents on other shards that are known to have succeeded
ARGV[8...] lists   the following lists, each preceded by its number of items:
         nodes     the new tasks, without edges in their specs; see flows/lib/add_flow_tasks
         pending   how many parents the new tasks wait for; see flows/lib/add_flow_tasks
         edges     four values per edge: the parent, the child, <on><policy> and n (see
                   flows/lib/edge_rules). If the child already exists, n is EDGE_MARK.EXISTING.
         joins     pairs of an existing child and the number of uploaded edges that lead to it
         parents   pairs of an existing parent and the number of uploaded edges that leave it

With `staged`, the first three lists are empty. Without it, the last two are not read.

Returns  {"ok"} on success. Existing tasks and edges are skipped, so a retry succeeds too. Any other
         reply means that nothing was added:
         {"ok", ENQUEUED.NO_ROOM}  a queue is full; see tasks/enqueue
         {"full", ...}             a queue is full; see tasks/enqueue
         {"missing"}               there is no such flow
         {"ended", state}          the flow is not running, or is being cancelled
         {"gap"}                   the upload named by `staged` is gone or incomplete
         {"stale"}                 the calling task has lost its claim
         {"different", id}         this ID belongs to a task with another name or other arguments
         {"unknown", id}           this parent or child does not exist
         {"late", id, state}       this child is no longer waiting, or is a fallback

A client's call fails with the error STOPPED <who and why> if the fleet is read-only. Any call fails
with CANNOTORDER <why> if a new task uses an ordered limit.

An edge from an ended parent is resolved immediately. The parent of a new task may be on another
shard (see shards/lib/remote_waits). If such a parent does not exist, it counts as cancelled.

Only a dynamic map adds edges into existing tasks, which must still be waiting. The map's new tasks
have no parents, so an addition cannot close a cycle, and this script does not search for one.
]]
--- @once
--- @guard use_reserve_if_asked from lib/reserve
--- @import now_text from lib/clock
--- @import read_only_error from lib/read_only
--- @import spend_work, work_left from lib/work
--- @import add_callbacks, admit_nodes, argument_reader from flows/lib/add_flow_tasks
--- @import callbacks_among, is_callback, push_edges, read_list from flows/lib/add_flow_tasks
--- @import read_nodes, read_pending_parents, staged_edges_key from flows/lib/add_flow_tasks
--- @import write_nodes, write_pending_parents from flows/lib/add_flow_tasks
--- @import flows/lib/propagate_completion as flows
--- @import join_job from jobs/lib/members
--- @import spawn_child from journal/lib/spawn
--- @import is_on_other_shard from shards/lib/outbox
--- @import add_remote, take_remote from shards/lib/remote_waits
--- @import flush_changes from tasks/lib/finalize_task
--- @import is_same_request from tasks/lib/given_id
--- @import keep_budgets from tasks/lib/keep_budgets
--- @import add_need from tasks/lib/needs
--- @import tasks/lib/provisional_digest as provisional_digest
--- @import add_flag, format_record, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import save_record from tasks/lib/record

local flow = ARG.flow
local reply_to = ARG.reply_to
local staged = ARG.staged
local flow_key = KEYS[1] .. 'flow:' .. flow
local is_spawn = string.find(ARG.member, ' ', 1, true) ~= nil
-- Caches task records by ID. The value is false if the task is not on this shard.
local existing = {}
local is_new = {} -- the set of the ids that this call adds
-- True if the calling task adds tasks while a flow retry is still resetting the flow's tasks (see
-- flows/lib/retry_flow). The retry will then count and start the new tasks, so this script must
-- not.
local is_retrying = false

local function find_refusal()
  if flow ~= '' then
    local state, cancel, outcome =
      unpack(redis.call('HMGET', flow_key, 'state', 'cancel', 'outcome'))
    if not state then return { 'missing' } end
    is_retrying = state == 'retrying' and ARG.member ~= ''
    if cancel then return { 'ended', 'cancelled' } end
    if state ~= 'running' and not is_retrying then return { 'ended', state } end
    if outcome and ARG.member == '' then return { 'ended', outcome } end
  end
  if ARG.member == '' then return read_only_error(ARG.on_full) end
  if not redis.call('ZSCORE', KEYS[1] .. 'lease', string.match(ARG.member, '^%S+')) then
    return { 'stale' }
  end
  return nil
end

-- Checks that an existing task can be given another parent: the task must still be waiting, and
-- must not be a fallback. Returns an error reply, or nil.
local function late_error(child)
  if child.state == STATE.WAITING and not option(child, OPTION.FALLBACK_FOR) then return nil end
  return { 'late', child.id, child.state }
end

local function load_once(id)
  if existing[id] == nil and not is_new[id] then existing[id] = load_record(id) or false end
  return existing[id]
end

-- Reads one parent's new edges from the LIST in which flows/stage_page stored them, and appends
-- them to `edges`.
local function copy_staged_edges(list, edges)
  for _, text in ipairs(redis.call('LRANGE', list.key, 0, -1)) do
    local child = string.sub(text, 1, LENGTH.ID)
    local kind, n = string.match(text, '^(.?.?)(.*)$', LENGTH.ID + 1)
    edges[#edges + 1] = { parent = list.parent, child = child, kind = kind, n = n }
    is_new[child] = true
  end
  list.is_copied = true
end

-- Reads and validates the edges between existing tasks and the new tasks that flows/stage_page has
-- stored. Sets `addition.joins` (existing children) and `addition.lists` (existing parents).
-- Returns an error reply, or nil.
local function read_staged(next_argument, addition)
  if redis.call('HGET', KEYS[1] .. 'flow:' .. staged, 'state') ~= 'staged' then return { 'gap' } end
  addition.joins = read_list(next_argument, { 'child', 'amount' })
  addition.lists = read_list(next_argument, { 'parent', 'amount' })
  for _, join in ipairs(addition.joins) do
    local child = load_once(join.child)
    if not child then return { 'unknown', join.child } end
    local refusal = late_error(child)
    if refusal then return refusal end
  end
  for _, list in ipairs(addition.lists) do
    local parent = load_once(list.parent)
    list.key = staged_edges_key(staged, list.parent)
    if redis.call('LLEN', list.key) ~= tonumber(list.amount) then return { 'gap' } end
    -- If the parent is in this flow, its list of new edges is later moved as a whole. The edges of
    -- any other parent must be checked one by one.
    local is_in_flow = parent and option(parent, OPTION.FLOW) == flow
    if not is_in_flow then copy_staged_edges(list, addition.edges) end
  end
  return nil
end

-- Returns whether an edge is already stored. That happens when a task that expands a dynamic map
-- crashes, and adds the same edges again in its next run.
local function is_stored(edge)
  local prefix = edge.child .. edge.kind
  for _, text in ipairs(redis.call('LRANGE', KEYS[1] .. 'children:' .. edge.parent, 0, -1)) do
    if string.sub(text, 1, #prefix) == prefix then return true end
  end
  return false
end

-- Returns whether an edge still has to be added, and an error reply if it cannot be added.
local function check_edge(edge)
  local parent = load_once(edge.parent)
  local child = load_once(edge.child)
  local comes_with_child = edge.n ~= EDGE_MARK.EXISTING
  if comes_with_child and child then return false end -- An earlier call added edge and child.
  if not parent and not is_new[edge.parent] then
    local is_remote = comes_with_child and staged == '' and is_on_other_shard(edge.parent)
    if not is_remote then return true, { 'unknown', edge.parent } end
  end
  if not child then
    if is_new[edge.child] then return true end
    return true, { 'unknown', edge.child }
  end
  if not is_new[edge.parent] and is_stored(edge) then return false end
  return true, late_error(child)
end

-- Makes an existing task wait for `amount` more edges.
local function add_pending_edges(id, amount)
  local child = existing[id]
  local key = KEYS[1] .. 'pending-parents:' .. id
  if not has_flag(child, FLAG.HAS_PENDING_PARENTS) then
    -- A task with only one parent has no edge counters yet, so start them at 1.
    redis.call('HSET', key, 'of', 1, 'left', 1)
    add_flag(child, FLAG.HAS_PENDING_PARENTS)
    save_record(child)
  end
  redis.call('HINCRBY', key, 'of', amount)
  redis.call('HINCRBY', key, 'left', amount)
end

-- Handles new parents of a task that starts once its first few parents are done (`first=`). If the
-- task cancels its remaining parents when it starts, adds the new parents to those to be cancelled.
-- get_ids() must return their concatenated IDs. Returns the task's EARLY_START mode, or false if
-- the task waits for all its parents.
local function add_rivals(id, get_ids)
  local key = KEYS[1] .. 'pending-parents:' .. id
  local early = redis.call('HGET', key, 'early')
  if early == EARLY_START.CANCEL_REST then
    redis.call('HSET', key, 'rivals', (redis.call('HGET', key, 'rivals') or '') .. get_ids())
  end
  return early
end

-- Makes an existing task wait for one more edge. Returns the suffix for the encoded edge.
local function count_edge(edge)
  add_pending_edges(edge.child, 1)
  local early = add_rivals(edge.child, function()
    return edge.parent
  end)
  return '0' .. (early and EDGE_MARK.EARLY or '')
end

-- Moves the LIST `from` to the end of `to`, copying whichever list is shorter. Returns the previous
-- length of `to`.
local function move_list(from, to)
  local amount = redis.call('LLEN', from)
  local before = redis.call('LLEN', to)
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

-- Checks whether a parent's outcome was already passed to its children, so that new children would
-- miss it. If so, returns the task whose outcome applies: the parent, or its last fallback. Returns
-- nil if new children will get the outcome together with the existing children.
local function find_missed_end(parent)
  local in_flow = option(parent, OPTION.FLOW)
  local has_fired = has_ended(parent) or (in_flow and has_flag(parent, FLAG.END_PROPAGATED))
  if not has_fired then return nil end
  local last = flows.last_of(parent)
  if has_flag(parent, FLAG.RETRY_PROPAGATES) or has_flag(last, FLAG.RETRY_PROPAGATES) then
    return nil
  end
  if not has_ended(last) and not has_flag(last, FLAG.END_PROPAGATED) then return nil end
  -- If the existing children are still being notified page by page, a later page will reach the new
  -- children too.
  if in_flow then
    local own, of_last = unpack(redis.call('HMGET', KEYS[1] .. 'edge-progress', parent.id, last.id))
    if own or (of_last and not string.find(of_last, '^%d+ ' .. EDGE_PROGRESS.LATE)) then
      return nil
    end
  end
  return last
end

-- Stores an existing parent's new edges, given as `texts` or as the LIST `staged_key`. If the
-- parent's outcome was already passed to its children, the edges are also added to `missed`, so
-- that the caller can apply the outcome to them.
local function add_edges(parent, texts, staged_key, missed)
  local key = KEYS[1] .. 'children:' .. parent.id
  local in_flow = option(parent, OPTION.FLOW)
  local older_edges
  -- Store the edges if the parent has yet to end. In a flow, store them even if it has ended,
  -- because a retry of the flow needs them.
  if in_flow or not has_ended(parent) then
    older_edges = staged_key and move_list(staged_key, key) or push_edges(key, texts)
    if not has_flag(parent, FLAG.HAS_CHILDREN) then
      add_flag(parent, FLAG.HAS_CHILDREN)
      redis.call('SET', KEYS[1] .. 't:' .. parent.id, format_record(parent), 'KEEPTTL')
    end
  end
  local last = find_missed_end(parent)
  if not last then return end
  local are_many = staged_key or #missed.at_once + #texts > work_left() / WORK.PER_TRANSITION
  local was_requeued = not has_ended(last)
  if in_flow and (are_many or was_requeued) then
    return table.insert(missed.paged, { task = parent, edges_done = older_edges })
  end
  for _, text in ipairs(texts) do
    table.insert(missed.at_once, { task = last, text = text })
  end
end

-- Stores all new edges, and returns those whose parent has already ended. The caller must apply
-- these parents' outcomes. In the result, `at_once` lists edges to resolve in this call, and
-- `paged` lists parents whose edges may take several calls.
local function write_edges(edges, lists)
  local by_parent = {}
  local order = {}
  local missed = { at_once = {}, paged = {} }
  for _, edge in ipairs(edges) do
    if edge.n == EDGE_MARK.EXISTING then edge.n = count_edge(edge) end
    if not by_parent[edge.parent] then
      by_parent[edge.parent] = {}
      order[#order + 1] = edge.parent
    end
    table.insert(by_parent[edge.parent], edge.child .. edge.kind .. edge.n)
  end
  for _, id in ipairs(order) do
    if existing[id] then
      add_edges(existing[id], by_parent[id], nil, missed)
    elseif is_new[id] then
      push_edges(KEYS[1] .. 'children:' .. id, by_parent[id])
    else
      for _, text in ipairs(by_parent[id]) do
        add_remote(id, text)
      end
    end
  end
  for _, list in ipairs(lists) do
    if list.is_copied then
      redis.call('UNLINK', list.key)
    else
      add_edges(existing[list.parent], nil, list.key, missed)
    end
  end
  return missed
end

-- Gives each new task the flags and options that follow from its edges and from the calling task.
local function complete_nodes(nodes, edges)
  local has_children, has_parent = {}, {}
  for _, edge in ipairs(edges) do
    has_children[edge.parent] = true
    has_parent[edge.child] = true
  end
  local adder = flow ~= ''
    and ARG.member ~= ''
    and load_record(string.sub(ARG.member, 1, LENGTH.ID))
  for _, node in ipairs(nodes) do
    if adder and option(adder, OPTION.CALLBACK) then
      node.spec = node.spec .. ' ' .. OPTION.CALLBACK .. '=' .. CALLBACK.SPAWNED
    end
    if has_children[node.id] then add_flag(node, FLAG.HAS_CHILDREN) end
    if adder and is_spawn then add_flag(node, FLAG.SPAWNED_IN_FLOW) end
    if is_retrying then add_flag(node, FLAG.END_PROPAGATED) end
    if reply_to ~= '' then node.reply_to = reply_to end
    node.has_parent = has_parent[node.id]
  end
end

-- Writes new tasks. Returns the IDs of the tasks that can start now, or nil if an ID is taken.
local function write_new_nodes(nodes)
  local ids, roots = {}, {}
  for i, node in ipairs(nodes) do
    ids[i] = node.id
    if flow == '' then redis.call('ZADD', KEYS[1] .. 'waiting', now_text, node.id) end
    -- A task without parents can start now, unless it is a fallback or a callback. A fallback waits
    -- for another task to fail, and a callback waits for the flow to end.
    local is_fallback = string.find(node.spec, ' ' .. OPTION.FALLBACK_FOR .. '=', 1, true)
    if not (node.has_parent or is_fallback or is_callback(node)) then
      roots[#roots + 1] = node.id
    end
  end
  if not write_nodes(nodes) then return nil end
  if flow == '' or #ids == 0 then return roots end
  redis.call('RPUSH', flow_key .. ':ids', unpack(ids))
  redis.call('HINCRBY', flow_key, 'total', #ids)
  redis.call('HINCRBY', flow_key, 'left', is_retrying and 0 or #ids)
  add_callbacks(flow_key, callbacks_among(nodes))
  -- Record these tasks as root tasks of the flow, so that a retry starts them again.
  for _, id in ipairs(roots) do
    redis.call('RPUSH', KEYS[1] .. 'children:' .. flow, id .. EDGE_ON.ALWAYS .. EDGE_POLICY.FAIL)
  end
  return roots
end

-- Returns the concatenated IDs of the new parents of `child`, among the tasks that flows/stage_page
-- has stored. `amount` is the number of these parents.
local function staged_parents_of(child, amount)
  local parents = {}
  local ids = redis.call('LRANGE', KEYS[1] .. 'flow:' .. staged .. ':ids', 0, -1)
  if amount == #ids then return table.concat(ids) end -- Every staged task is a parent, as in a map.
  for _, id in ipairs(ids) do
    for _, edge in ipairs(redis.call('LRANGE', KEYS[1] .. 'children:' .. id, 0, -1)) do
      if string.sub(edge, 1, LENGTH.ID) == child then parents[#parents + 1] = id end
    end
  end
  return table.concat(parents)
end

-- Moves the tasks that flows/stage_page has stored into the running flow. Returns a list to pass to
-- propagate() in order to start the new root tasks. Also returns the number of added tasks.
local function merge_staged(joins)
  local key = KEYS[1] .. 'flow:' .. staged
  local roots = KEYS[1] .. 'children:' .. flow
  local amount = redis.call('LLEN', key .. ':ids')
  local started = redis.call('LLEN', roots)
  for _, join in ipairs(joins) do
    add_pending_edges(join.child, join.amount)
    add_rivals(join.child, function()
      return staged_parents_of(join.child, tonumber(join.amount))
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
  redis.call('HSET', flow_key, FLOW_FIELD.MERGED .. staged, amount, 'merged', now_text)
  redis.call('UNLINK', key)
  redis.call('ZREM', KEYS[1] .. 'flows:ended', staged)
  redis.call('SREM', KEYS[1] .. 'flows:staged', staged)
  -- If the flow is still starting its root tasks page by page, a later page will start the new root
  -- tasks too.
  if redis.call('HEXISTS', KEYS[1] .. 'edge-progress', flow) == 1 then return {}, amount end
  return { { id = flow, ended = ENDING.SUCCEEDED, flow = flow, edges_done = started } }, amount
end

local function is_outside_flow(id)
  return existing[id] == false or existing[id] and option(existing[id], OPTION.FLOW) ~= flow
end

-- Keeps a parent's record from expiring while its child needs it. This is only necessary if the two
-- tasks are not in the same flow.
local function keep_parents(edges)
  for _, edge in ipairs(edges) do
    local child = (flow == '' or is_outside_flow(edge.parent)) and load_record(edge.child)
    if child and flow ~= '' then -- Record the edge, so that flows/lib/retry_flow can restore it.
      local key = KEYS[1] .. 'pending-parents:' .. child.id
      local text = edge.parent .. child.id .. edge.kind .. edge.n
      redis.call('HSET', key, 'outside', (redis.call('HGET', key, 'outside') or '') .. text .. ' ')
    end
    if child and (flow ~= '' or not has_ended(child)) then
      add_need(child, edge.parent, NEEDED_AS.OTHER)
    end
  end
end

-- Returns the reply for a caller-chosen task ID that is already in use, or nil for a new ID.
local function given_id_reply(node)
  local content_digest = string.match(node.spec, ' ' .. OPTION.CONTENT_DIGEST .. '=(%x+)')
  if not content_digest then return nil end
  node.provisional_digest = provisional_digest.take(node)
  local is_same = is_same_request(node.id, content_digest, node.spec, node.args)
  if is_same == nil then return nil end
  return is_same and { 'ok' } or { 'different', node.id }
end

-- Drops the nodes and edges that already exist, and validates the rest. Returns an error or nil.
local function keep_only_new(addition)
  local nodes, edges = {}, {}
  for _, node in ipairs(addition.nodes) do
    if not load_once(node.id) then
      nodes[#nodes + 1] = node
      is_new[node.id] = true
      existing[node.id] = nil
    end
  end
  for _, edge in ipairs(addition.edges) do
    local is_missing, refusal = check_edge(edge)
    if refusal then return refusal end
    if is_missing then edges[#edges + 1] = edge end
  end
  addition.nodes = nodes
  addition.edges = edges
  return nil
end

-- Tells the new tasks that their parents in ARG.succeeded, which are on other shards, have
-- succeeded. A new task can then enter its queue in this call. If it waited for the other shards to
-- report, the queue could fill up in the meantime.
local function fire_known_successes(edges)
  for _, edge in ipairs(edges) do
    local has_succeeded = string.find(ARG.succeeded, edge.parent, 1, true)
    local text = has_succeeded and take_remote(edge.parent, edge.child)
    if text then flows.fire_remote(edge.parent, ENDING.SUCCEEDED, text) end
  end
end

-- Stores the validated new tasks and edges, and starts the tasks that are ready. Returns the
-- script's reply.
local function store_addition(addition)
  complete_nodes(addition.nodes, addition.edges)
  local roots = write_new_nodes(addition.nodes)
  if not roots then return { 'unknown', addition.nodes[1].id } end
  for _, pending in ipairs(addition.pending) do
    if is_new[pending.child] then write_pending_parents(pending) end
  end
  local staged_parents = {}
  local added = #addition.nodes
  if staged ~= '' then
    staged_parents, added = merge_staged(addition.joins)
  end
  if flow ~= '' then
    if ARG.graph ~= '' then redis.call('RPUSH', flow_key .. ':graph', ARG.graph) end
    local name = redis.call('HGET', flow_key, 'name')
    flows.add_flow_event(flow, 'flow-tasks-added', name, tostring(added))
  end
  local missed = write_edges(addition.edges, addition.lists)
  if not is_retrying then
    flows.add_tasks(flow, roots, missed.at_once)
    if #staged_parents > 0 then flows.propagate(staged_parents) end
    for _, late in ipairs(missed.paged) do
      flows.fire_late(late.task, late.edges_done)
    end
  end
  keep_parents(addition.edges)
  for _, node in ipairs(addition.nodes) do
    keep_budgets(node.spec, { node.id })
    join_job(node.spec, { node.id })
    if node.provisional_digest then
      provisional_digest.remember({ node.id }, node.provisional_digest)
    end
  end
  if ARG.succeeded ~= '' then fire_known_successes(addition.edges) end
  return { 'ok' }
end

local function add_all()
  local was_merged = staged ~= ''
    and redis.call('HEXISTS', flow_key, FLOW_FIELD.MERGED .. staged) == 1
  if was_merged then return { 'ok' } end
  local reply = find_refusal()
  if reply then return reply end
  local next_argument = argument_reader(ARGV, ARG_INDEX.lists)
  local addition = { joins = {}, lists = {} }
  addition.nodes = read_nodes(next_argument)
  addition.pending = read_pending_parents(next_argument)
  addition.edges = read_list(next_argument, { 'parent', 'child', 'kind', 'n' })
  if staged ~= '' then
    reply = read_staged(next_argument, addition)
  elseif flow == '' and #addition.nodes > 0 then
    -- Checking the first task is enough, since a task with a caller-chosen ID is always added
    -- alone.
    reply = given_id_reply(addition.nodes[1])
  end
  reply = reply or keep_only_new(addition) or admit_nodes(addition.nodes, ARG.on_full)
  if reply then return reply end
  if #addition.nodes == 0 and #addition.edges == 0 and staged == '' then return { 'ok' } end
  return store_addition(addition)
end

local answer
if is_spawn then
  answer = spawn_child(ARG.member, add_all)
else
  answer = add_all()
end
flush_changes()
return answer
