--[[
flows/cleanup: deletes flows whose retention is over, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for a caller that does not lead
ARGV[2]  limit     how many tasks to delete, 1 to 1000

Returns  {tasks, flows, due_in_ms}
         tasks     how many were deleted
         flows     1 when that was the last page of one
         due_in_ms until there is something to delete, 0 for at once; -1 when there is nothing

ZSET flows:ended says when: for a flow that has ended, its ttl_s later; for one that was never started, an hour
after its first page was staged.
]]
--- @include lib/epoch
--- @include flows/lib/delete_flow
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- first, as Redis allows it at maxmemory: above all a full Redis must be tidied
redis.call('PERSIST', KEYS[1] .. 'lease')
local tasks, flows = 0, 0
local first = redis.call('ZRANGE', KEYS[1] .. 'flows:ended', 0, 0, 'WITHSCORES')
if first[1] and tonumber(first[2]) <= now then
  local answer
  answer, tasks = delete_flow_page(first[1], tonumber(ARG.limit))
  if answer == 'done' then flows = 1 end
  -- it is running, so the index is wrong
  if answer ~= 'done' and answer ~= 'more' then
    redis.call('ZREM', KEYS[1] .. 'flows:ended', first[1])
  end
  first = redis.call('ZRANGE', KEYS[1] .. 'flows:ended', 0, 0, 'WITHSCORES')
end
return { tasks, flows, first[1] and math.max(0, math.ceil(first[2] - now)) or -1 }
