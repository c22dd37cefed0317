--[[
flows/cleanup: deletes flows whose retention is over, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for a caller that does not lead
ARGV[2]  limit     how many tasks to delete, 1 to 1000

Returns  {tasks, flows, due_in_ms}
         tasks     how many were deleted
         flows     1 when that was the last page of one
         due_in_ms until there is something to delete, 0 for at once; -1 when there is nothing

ZSET flows:ended says when: for a flow that has ended, its ttl_s later; for one that was never
started, an hour after its first page was staged.
]]
--- @include lib/epoch
--- @include flows/lib/delete_flow
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- A full Redis allows this first write, and then all others: above all a full Redis must be tidied.
redis.call('PERSIST', KEYS[1] .. 'lease')
local tasks, flows = 0, 0
local flow, due_ms = unpack(redis.call('ZRANGE', KEYS[1] .. 'flows:ended', 0, 0, 'WITHSCORES'))
if flow and tonumber(due_ms) <= now then
  local answer
  answer, tasks = delete_flow_page(flow, tonumber(ARG.limit))
  if answer == 'done' then flows = 1 end
  -- it is running, so the index is wrong
  if answer ~= 'done' and answer ~= 'more' then
    redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
  end
  flow, due_ms = unpack(redis.call('ZRANGE', KEYS[1] .. 'flows:ended', 0, 0, 'WITHSCORES'))
end
if not flow then return { tasks, flows, -1 } end
return { tasks, flows, math.max(0, math.ceil(due_ms - now)) }
