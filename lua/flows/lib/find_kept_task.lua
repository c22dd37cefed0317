--[[
flows/lib/find_kept_task: looks for a task that keeps an ended flow from being deleted.

A dead letter can only be retried with the results and edges of its flow, so the flow stays with it.
]]
--- @import spend_work from lib/work
--- @import is_unfinished from tasks/lib/record

-- Examines a page of a flow's tasks, from the index `first`. Returns one of:
--   "dead-letter"  a task is a dead letter
--   "unfinished"   a task was requeued after the flow had ended, and may fail again
--   a number       the index at which to continue
--   nil            the flow has no such task
local function find_kept_task(flow, first)
  local PAGE = 200
  local key = KEYS[1] .. 'flow:' .. flow
  local state, failed, cancelled, skipped =
    unpack(redis.pcall('HMGET', key, 'state', 'failed', 'cancelled', 'skipped'))
  if state ~= 'succeeded' and state ~= 'failed' and state ~= 'cancelled' then return nil end
  if not failed and not cancelled and not skipped then return nil end
  local ids = redis.call('LRANGE', key .. ':ids', first, first + PAGE - 1)
  spend_work(2 * #ids)
  for _, id in ipairs(ids) do
    if redis.call('ZSCORE', KEYS[1] .. 'dead', id) then return 'dead-letter' end
    if is_unfinished(id) then return 'unfinished' end
  end
  return #ids == PAGE and first + PAGE or nil
end

return { find_kept_task = find_kept_task }
