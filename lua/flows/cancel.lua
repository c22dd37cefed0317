--[[
flows/cancel: cancels all tasks of a flow, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  offset    how many of its tasks have been looked at, 0 in the first call
ARGV[3]  limit     how many to look at, 1 to 1000
ARGV[4]  reason    why, for their records
ARGV[5]  force     as in tasks/cancel_task

Returns  {"more", offset}  the call should be repeated with that offset
         {"done", left}    all have been looked at; so many still run, until their workers stop them
         {"ended", state}  it had ended already: nothing was changed
         {"missing"}

From the first call on nothing is added to the flow, and it will end as cancelled, unless its
callbacks have started. Tasks are looked at in the flow's order, so those that one page releases are
cancelled by a later one. If the next call does not come within a second, DUE.FLOW_CANCEL continues.
]]
--- @once
--- @include tasks/lib/finalize_task
local CALLER_MS = 1000
local flow = ARG.flow
local offset = tonumber(ARG.offset)
local limit = tonumber(ARG.limit)
local key = KEYS[1] .. 'flow:' .. flow
-- A full Redis allows this first write, and then all others: a full Redis must be able to shrink.
redis.call('PERSIST', KEYS[1] .. 'lease')
local state, cancelled_at, name = unpack(redis.call('HMGET', key, 'state', 'cancel', 'name'))
if not state then return { 'missing' } end
if state ~= 'running' and state ~= 'building' and not (cancelled_at and offset > 0) then
  return { 'ended', state }
end
if not cancelled_at then
  redis.call('HSET', key, 'cancel', now_text, 'state', 'running', 'name', name or '-')
end
set_work_left(work_left / 2) -- for their edges; the page itself takes the other half
local more = get_flows().cancel_page(flow, offset, limit, ARG.reason, CALLER_MS, ARG.force)
flush_changes()
if more then return { 'more', offset + limit } end
local left = tonumber(redis.call('HGET', key, 'left') or 0) or 0
if left == 0 then get_flows().end_flow(flow) end
write_events()
return { 'done', left }
