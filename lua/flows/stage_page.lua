--[[
flows/stage_page: stores a page of a new flow, up to 100 steps and about 400 edges; flows/start starts it.

It also stages steps for a running flow when they are more than a page: under an id of their own, as if that were a
flow. flows/add_tasks then adds all of them at once.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  passed    how many pages came before this one
ARGV[3]  force     "!" also while the fleet is read-only, else ""
ARGV[4]  into      "" or the flow that these steps will be added to; their specs name that one
ARGV[5]  graph     JSON for those who look at the flow later: {"nodes":[[id,key,name,queue,kind],...],
                   "edges":[[from,to,on,policy,condition text or null],...]}
ARGV[6...]         steps, pending parents and lists of edges, see flows/lib/add_flow_tasks; a step whose parent is the flow
                   waits for nothing else; a list comes in the page of its parent or later, and the last page has a step;
                   an edge into an existing task of the running flow ends with "?", and so does a parent in that flow

Returns  "ok"      also when the page, or the whole flow, was there already
         "gap"     an earlier page is missing; it may have been deleted, because the flow was not started
                   within an hour
         "taken"   a task has the id of one of the steps: nothing was changed
         an error STOPPED <who and why>: the fleet is read-only, nothing was changed

Limits of queues do not count here: a flow is accepted as a whole, or not at all.
]]
--- @include lib/layout
--- @include lib/event
--- @include tasks/lib/ready_lists
--- @include lib/read_only
--- @include flows/lib/add_flow_tasks
local UNLAUNCHED_MS = 3600000
local flow, pages_before = ARG.flow, tonumber(ARG.passed)
local into, initial_state = ARG.into, ARG.into == '' and 'building' or 'staged'
local key = KEYS[1] .. 'flow:' .. flow
local state = redis.call('HGET', key, 'state')
if state == 'swept' then return 'gap' end
if state and state ~= initial_state then return 'ok' end
if into ~= '' and redis.call('HEXISTS', KEYS[1] .. 'flow:' .. into, 'g:' .. flow) == 1 then
  return 'ok'
end
local refused = ARG.force == '' and read_only_error()
if refused then return refused end
local pages_staged = redis.call('LLEN', key .. ':graph')
if pages_staged > pages_before then return 'ok' end
if pages_staged < pages_before then return 'gap' end
local steps, at = read_steps(6)
if not write_steps(steps) then return 'taken' end
local ids = {}
for i, step in ipairs(steps) do
  ids[i] = step.id
end
if #ids > 0 then redis.call('RPUSH', key .. ':ids', unpack(ids)) end
add_callbacks(key, callbacks_among(steps))
local all_pending
all_pending, at = read_pending_parents(at)
for _, pending in ipairs(all_pending) do
  write_pending_parents(pending)
end
for _, list in ipairs(read_edge_lists(at)) do
  if into ~= '' then complete_edges(list) end
  local waiting_key = string.sub(list.parent, -1) == '?'
    and staged_edges_key(flow, string.sub(list.parent, 1, -2))
  write_edge_list(list, waiting_key or KEYS[1] .. 'children:' .. list.parent)
  if waiting_key then redis.call('HSET', key, 'e:' .. string.sub(list.parent, 1, -2), 1) end -- for whoever deletes it
end
redis.call('RPUSH', key .. ':graph', ARG.graph)
if not state then
  redis.call('HSET', key, 'state', initial_state, 'created', now)
  if into == '' then
    redis.call('ZADD', KEYS[1] .. 'flows', now, flow)
    redis.call('ZADD', KEYS[1] .. 'flows:open', now, flow)
  else
    redis.call('HSET', key, 'into', into)
    redis.call('SADD', KEYS[1] .. 'flows:staged', flow)
  end
  redis.call('ZADD', KEYS[1] .. 'flows:ended', now + UNLAUNCHED_MS, flow)
end
redis.call('HINCRBY', key, 'total', #ids)
redis.call('HINCRBY', key, 'left', #ids)
write_counters()
write_events()
return 'ok'
