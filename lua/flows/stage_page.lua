--[[
flows/stage_page: stores a page of a new flow, with up to 100 tasks and about 400 edges.

The stored tasks are *staged*: they cannot run until flows/start is called.

The script also stages an *addition*, which is a batch of tasks for a running flow that is too large
for one call. An addition is stored like a flow, under its own ID. flows/add_tasks then moves all
its tasks into the running flow at once.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID, or the staging ID of an addition
ARGV[2]  passed    how many pages came before this one
ARGV[3]  force     "!" to store the page even if the fleet is read-only, else ""
ARGV[4]  into      for an addition, the ID of the running flow, which the tasks' specs must name
                   too. For a new flow, "".
ARGV[5]  needs     the queue room that the flow needs (see flows/lib/admit_flow). Pass "" except
                   with the first page of a new flow.
ARGV[6]  graph     JSON for displaying the flow:
                   {"nodes":[[id,key,name,queue,kind],...],
                   "edges":[[from,to,on,policy,condition text or null],...]}
ARGV[7...] lists   nodes, pending parents and edge lists, see flows/lib/add_flow_tasks

A root task is sent as a child of the flow itself. A parent's edge list must not come in an earlier
page than the parent. The last page must contain a node. If a child is already in the running flow,
EDGE_MARK.EXISTING is appended to its edge. For a parent that is already in the flow, the mark is
appended to the parent's ID.

Returns  "ok" on success, or if the page was already stored. Otherwise nothing is stored, and the
         reply is one of:
         "gap"             an earlier page is missing. Pages are deleted if their flow is not
                           started within an hour.
         "taken"           one of the task IDs is already in use
         {"no-room", ...}  a queue is too full; see flows/lib/admit_flow
         Fails with the error STOPPED <who and why> if the fleet is read-only, or with CANNOTORDER
         <why> if a task uses an ordered limit.

This script checks for queue room without reserving it, so that a full queue does not fill Redis
with staged flows. flows/start reserves the room.
]]
--- @guard layout_error from lib/layout
--- @import now, now_text from lib/clock
--- @import write_events from lib/event
--- @import read_only_error from lib/read_only
--- @import add_callbacks, admit_nodes, argument_reader from flows/lib/add_flow_tasks
--- @import callbacks_among, push_edges, read_list, read_nodes from flows/lib/add_flow_tasks
--- @import read_pending_parents, staged_edges_key, write_nodes from flows/lib/add_flow_tasks
--- @import write_pending_parents from flows/lib/add_flow_tasks
--- @import admit_flow from flows/lib/admit_flow
--- @import join_job from jobs/lib/members
--- @import keep_budgets from tasks/lib/keep_budgets
--- @import write_counters from tasks/lib/queue

local UNLAUNCHED_MS = 3600000
local flow = ARG.flow
local pages_before = tonumber(ARG.passed)
local into = ARG.into
local initial_state = ARG.into == '' and 'building' or 'staged'
local key = KEYS[1] .. 'flow:' .. flow
local state = redis.call('HGET', key, 'state')

-- Returns the reply if this page must not be stored, or nil.
local function find_refusal()
  if state == 'swept' then return 'gap' end
  if state and state ~= initial_state then return 'ok' end
  local into_key = KEYS[1] .. 'flow:' .. into
  if into ~= '' and redis.call('HEXISTS', into_key, FLOW_FIELD.MERGED .. flow) == 1 then
    return 'ok'
  end
  local refused = ARG.force == '' and read_only_error()
  if refused then return refused end
  local pages_staged = redis.call('LLEN', key .. ':graph')
  if pages_staged > pages_before then return 'ok' end
  if pages_staged < pages_before then return 'gap' end
  return admit_flow(ARG.needs)
end

-- Adds EDGE_MARK.EARLY to each edge whose child already exists and may start before all its parents
-- have ended. The client cannot do this, because it does not know the settings of existing tasks.
local function complete_edges(texts)
  local marks = {} -- Caches each child's edge suffix: EDGE_MARK.EARLY or ''.
  for i = 1, #texts do
    local text, child = string.match(texts[i], '^((.*)..0)%' .. EDGE_MARK.EXISTING .. '$')
    if text and not marks[child] then
      local is_early = redis.call('HEXISTS', KEYS[1] .. 'pending-parents:' .. child, 'early') == 1
      marks[child] = is_early and EDGE_MARK.EARLY or ''
    end
    if text then texts[i] = text .. marks[child] end
  end
end

local function write_edge_list(parent, texts)
  if into ~= '' then complete_edges(texts) end
  if string.sub(parent, -1) ~= EDGE_MARK.EXISTING then
    return push_edges(KEYS[1] .. 'children:' .. parent, texts)
  end
  local parent_id = string.sub(parent, 1, -2)
  push_edges(staged_edges_key(flow, parent_id), texts)
  -- Record the list, so that flows/lib/delete_flow can find it.
  redis.call('HSET', key, FLOW_FIELD.STAGED_EDGES .. parent_id, 1)
end

local function create_flow()
  redis.call('HSET', key, 'state', initial_state, 'created', now_text)
  if into == '' then
    redis.call('ZADD', KEYS[1] .. 'flows', now_text, flow)
    redis.call('ZADD', KEYS[1] .. 'flows:open', now_text, flow)
  else
    redis.call('HSET', key, 'into', into)
    redis.call('SADD', KEYS[1] .. 'flows:staged', flow)
  end
  redis.call('ZADD', KEYS[1] .. 'flows:ended', string.format('%d', now + UNLAUNCHED_MS), flow)
end

local refusal = find_refusal()
if refusal then return refusal end
local next_argument = argument_reader(ARGV, ARG_INDEX.lists)
local nodes = read_nodes(next_argument)
refusal = admit_nodes(nodes, 'force')
if refusal then return refusal end
if not write_nodes(nodes) then return 'taken' end
local ids = {}
for i, node in ipairs(nodes) do
  ids[i] = node.id
  keep_budgets(node.spec, { node.id })
  join_job(node.spec, { node.id })
end
if #ids > 0 then redis.call('RPUSH', key .. ':ids', unpack(ids)) end
add_callbacks(key, callbacks_among(nodes))
for _, pending in ipairs(read_pending_parents(next_argument)) do
  write_pending_parents(pending)
end
for _ = 1, tonumber(next_argument()) do
  local parent = next_argument()
  write_edge_list(parent, read_list(next_argument))
end
redis.call('RPUSH', key .. ':graph', ARG.graph)
if not state then create_flow() end
local amount = string.format('%d', #ids)
redis.call('HINCRBY', key, 'total', amount)
redis.call('HINCRBY', key, 'left', amount)
write_counters()
write_events()
return 'ok'
