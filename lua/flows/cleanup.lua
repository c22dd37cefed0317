--[[
flows/cleanup: deletes expired flows, one page of tasks per call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch; "" if the caller is not the leader
ARGV[2]  limit     how many tasks to delete, 1 to 1000

Returns  {tasks, flows, due_in_ms}
         tasks     how many tasks were deleted
         flows     1 if this call finished deleting a flow, otherwise 0
         due_in_ms the time until the next flow expires. It is 0 if a flow has already expired, and
                   -1 if no flow has an expiry time.

ZSET flows:ended holds the expiry times. A flow expires ttl_s after it ends or, if it was never
started, an hour after its first page was staged.
]]
--- @include lib/epoch
--- @include flows/lib/delete_flow
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- Start with a write that changes nothing, so that cleanup works even at maxmemory. Once a script
-- has made one write, Redis allows all its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local tasks, flows = 0, 0
local flow, due_ms = unpack(redis.call('ZRANGE', KEYS[1] .. 'flows:ended', 0, 0, 'WITHSCORES'))
if flow and tonumber(due_ms) <= now then
  local answer
  answer, tasks = delete_flow_page(flow, tonumber(ARG.limit))
  if answer == 'done' then flows = 1 end
  -- The flow is running, so its entry in the expiry index is stale.
  if answer ~= 'done' and answer ~= 'more' then
    redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
  end
  flow, due_ms = unpack(redis.call('ZRANGE', KEYS[1] .. 'flows:ended', 0, 0, 'WITHSCORES'))
end
if not flow then return { tasks, flows, -1 } end
return { tasks, flows, math.max(0, math.ceil(due_ms - now)) }
