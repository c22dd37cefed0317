--[[
flows/start: starts a flow after flows/stage_page has stored all of its tasks.

The tasks that have no parents become ready.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID
ARGV[2]  name      the flow's display name
ARGV[3]  total     how many tasks the flow has
ARGV[4]  ttl_s     how long the flow is kept after it ends
ARGV[5]  about     a JSON object with the flow's `description`, `labels`, `returns` and `callbacks`
ARGV[6]  force     "!" to start the flow even if the fleet is read-only, else ""
ARGV[7]  needs     the queue room that the flow needs; see flows/lib/admit_flow

Returns  "ok" on success, or if the flow was already started. Otherwise nothing is changed, and the
         reply is one of:
         "missing"         there is no such flow; it may have been deleted
         "gap"             the number of stored tasks differs from `total`
         {"no-room", ...}  a queue is too full; see flows/lib/admit_flow
         Fails with the error STOPPED <who and why> if the fleet is read-only.
]]
--- @once
--- @guard replica_error from durability/lib/require_replica
--- @import now_text from lib/clock
--- @import read_only_error from lib/read_only
--- @import admit_flow, reserve_room from flows/lib/admit_flow
--- @import flows/lib/propagate_completion as flows
--- @import flush_changes from tasks/lib/finalize_task

local flow = ARG.flow
local key = KEYS[1] .. 'flow:' .. flow
local state = redis.call('HGET', key, 'state')
if not state or state == 'swept' then return 'missing' end
if state ~= 'building' then return 'ok' end
local refused = ARG.force == '' and read_only_error()
if refused then return refused end
if redis.call('LLEN', key .. ':ids') ~= tonumber(ARG.total) then return 'gap' end
refused = admit_flow(ARG.needs)
if refused then return refused end
-- stylua: ignore
redis.call(
  'HSET', key,
  'state', 'running',
  'started', now_text,
  'name', ARG.name,
  'ttl_s', ARG.ttl_s,
  'about', ARG.about
)
redis.call('ZADD', KEYS[1] .. 'flows:open', now_text, flow)
redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
flows.add_flow_event(flow, 'flow-started', ARG.name, ARG.total)
flows.start(flow)
flush_changes()
reserve_room(flow, ARG.needs)
return 'ok'
