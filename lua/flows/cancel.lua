--[[
flows/cancel: cancels all tasks of a flow, one page per call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID
ARGV[2]  offset    how many tasks earlier calls have processed; 0 in the first call
ARGV[3]  limit     how many tasks to process, 1 to 1000
ARGV[4]  reason    the reason to store in the tasks' records
ARGV[5]  force     "1" to end tasks immediately, even if they are running or have clean-up steps.
                   Otherwise "".

Returns  one of:
         {"more", offset}  more tasks remain, so call again with this offset
         {"done", left}    all tasks were processed, but `left` of them have yet to stop
         {"ended", state}  nothing was changed, because the flow has ended, or is being retried or
                           deleted
         {"missing"}       there is no such flow

After the first call, no tasks can be added to the flow. It will end as cancelled, unless its
callbacks have already started.

Cancelling a task may make one of its children ready. That child is cancelled too, when its page is
processed. If the client does not call again within a second, the timer DUE.FLOW_CANCEL continues
the cancellation.
]]
--- @once
--- @import now_text from lib/clock
--- @import write_events from lib/event
--- @import set_work_left, work_left from lib/work
--- @import flows/lib/propagate_completion as flows
--- @import flush_changes from tasks/lib/finalize_task

local CALLER_MS = 1000
local flow = ARG.flow
local offset = tonumber(ARG.offset)
local limit = tonumber(ARG.limit)
local key = KEYS[1] .. 'flow:' .. flow
-- Start with a write that changes nothing, so that cancelling works even at maxmemory. Once a
-- script has made one write, Redis allows all its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local state, cancelled_at, name = unpack(redis.call('HMGET', key, 'state', 'cancel', 'name'))
if not state then return { 'missing' } end
if state ~= 'running' and state ~= 'building' and not (cancelled_at and offset > 0) then
  return { 'ended', state }
end
if not cancelled_at then
  redis.call('HSET', key, 'cancel', now_text, 'state', 'running', 'name', name or '-')
end
-- Set aside half of the work budget for cancelling this page's tasks. The rest is for notifying
-- their children.
set_work_left(work_left() / 2)
local more = flows.cancel_page(flow, offset, limit, ARG.reason, CALLER_MS, ARG.force)
flush_changes()
if more then return { 'more', offset + limit } end
local left = tonumber(redis.call('HGET', key, 'left') or 0) or 0
if left == 0 then flows.end_flow(flow) end
write_events()
return { 'done', left }
