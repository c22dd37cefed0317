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

A flow that has a dead letter does not expire, whatever its state. It gets the field `kept`, and
tasks/lib/dead_letters makes it due again when one of its dead letters is requeued or purged. A flow
that has failed without a failed task, because one was cancelled, stays until a user deletes it.
]]
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import delete_flow_page from flows/lib/delete_flow
--- @import find_kept_task from flows/lib/find_kept_task

local NEVER_MS = '9000000000000000'
local UNFINISHED_CHECK_MS = 60000
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- Start with a write that changes nothing, so that cleanup works even at maxmemory. Once a script
-- has made one write, Redis allows all its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')

-- Returns whether a flow that is due may be deleted now. Otherwise sets when it is examined again.
local function may_delete(flow)
  local key = KEYS[1] .. 'flow:' .. flow
  local state, failed, searched = unpack(redis.pcall('HMGET', key, 'state', 'failed', 'searched'))
  local found = find_kept_task(flow, tonumber(searched) or 0)
  if type(found) == 'number' then
    redis.call('HSET', key, 'searched', found)
    return false
  end
  if searched then redis.call('HDEL', key, 'searched') end
  if found == 'unfinished' then
    redis.call('ZADD', KEYS[1] .. 'flows:ended', now + UNFINISHED_CHECK_MS, flow)
    return false
  end
  local failed_by_cancellation = state == 'failed' and (tonumber(failed) or 0) == 0
  if not found and not failed_by_cancellation then return true end
  redis.call('HSET', key, 'kept', '1')
  redis.call('ZADD', KEYS[1] .. 'flows:ended', NEVER_MS, flow)
  return false
end

local tasks, flows = 0, 0
local flow, due_ms = unpack(redis.call('ZRANGE', KEYS[1] .. 'flows:ended', 0, 0, 'WITHSCORES'))
if flow and tonumber(due_ms) <= now and may_delete(flow) then
  local answer
  answer, tasks = delete_flow_page(flow, tonumber(ARG.limit))
  if answer == 'done' then flows = 1 end
  -- The flow is running, so its entry in the expiry index is stale.
  if answer ~= 'done' and answer ~= 'more' then
    redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
  end
end
flow, due_ms = unpack(redis.call('ZRANGE', KEYS[1] .. 'flows:ended', 0, 0, 'WITHSCORES'))
if not flow or tonumber(due_ms) == tonumber(NEVER_MS) then return { tasks, flows, -1 } end
return { tasks, flows, math.max(0, math.ceil(due_ms - now)) }
