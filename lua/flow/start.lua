--[[
flow/start: starts a flow whose pages are complete: tasks that wait for nothing become ready.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  name      for people
ARGV[3]  total     how many steps it has
ARGV[4]  ttl_s     how long it is kept after its end
ARGV[5]  mailbox   "" or who is told of its end: "<id>\n<JSON: id, name, state>"
ARGV[6]  about     JSON: description, labels, milestones
ARGV[7]  force     "!" also while the fleet is read-only, else ""

Returns  "ok"      also when an earlier call did it
         "missing" there is no such flow; it may have been deleted
         "gap"     it does not have that many steps
         an error STOPPED <who and why>: the fleet is read-only, nothing was changed
]]
--- @include lib/clock
--- @include lib/record
--- @include lib/event
--- @include lib/queue
--- @include lib/ready_lists
--- @include lib/make_ready
--- @include lib/finalize_task
--- @include lib/read_only
local flow, total = ARGV[1], tonumber(ARGV[3])
local key = KEYS[1] .. 'flow:' .. flow
local state = redis.call('HGET', key, 'state')
if not state or state == 'swept' then return 'missing' end
if state ~= 'building' then return 'ok' end
local refused = ARGV[7] == '' and read_only_error()
if refused then return refused end
if redis.call('LLEN', key .. ':ids') ~= total then return 'gap' end
redis.call('HSET', key, 'state', 'running', 'started', now, 'name', ARGV[2], 'ttl_s', ARGV[4],
  'mailbox', ARGV[5], 'about', ARGV[6])
redis.call('ZADD', KEYS[1] .. 'flows:open', now, flow)
redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
add_event(flow, 'flow-started', { version = 1, fence = '0', queue = '-', name = ARGV[2] }, ARGV[3])
get_flows().start(flow)
flush_changes()
return 'ok'
