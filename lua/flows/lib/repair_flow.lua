--[[
flows/lib/repair_flow: repairs the counters of a flow, and the indexes that list it.

The repairs rely on these fields of HASH flow:<id>:

  left       the number of unfinished tasks. The flow cannot end while this is too high
  failed     the number of failed tasks
  unhandled  the number of failures that no other task has handled. If this is above 0, the flow
             ends as failed; see flows/lib/propagate_completion
  at         the index of the next task that a retry of the flow will visit. The field exists only
             during a retry, which the timer DUE.FLOW_RETRY keeps going; see flows/lib/retry_flow
  created    when the flow was created, in milliseconds
  ttl_s      how long the flow is kept after it has ended, in seconds

The field `state` is a final state, or one of these:

  building   a client is still uploading the flow, which has not started; see flows/stage_page
  staged     the hash is not a real flow, but a batch of tasks that will be added to a running flow
  running    the flow has started
  retrying   a retry is resetting the tasks that have to run again
  swept      the flow is being deleted, and needs no repair; see flows/lib/delete_flow

ZSET flows lists all flows, and ZSET flows:open lists the unfinished flows. ZSET flows:ended is
scored by the time at which to delete each member. Besides ended flows, it lists building flows and
staged batches, in case their client abandons them.
]]
--- @import now from lib/clock
--- @import flows/lib/propagate_completion as flows
--- @import count_unfinished, flow_token from flows/lib/unfinished_flow_tasks
--- @import report_problem, zset_has from tasks/lib/repair

-- Corrects a flow's count of unfinished tasks to `open`. `lost` is the number of missing or
-- unreadable records. Lost tasks that the flow was still waiting for count as failed.
local function repair_unfinished_count(flow, open, lost)
  local left, name = unpack(redis.call('HMGET', KEYS[1] .. 'flow:' .. flow, 'left', 'name'))
  if open == tonumber(left or '') then return end
  local what = string.format('left was stored as %s, but is %.0f', left or 'nothing', open)
  report_problem(flow, { queue = '-', name = name or '-' }, what, 'corrected', function()
    redis.call('HSET', KEYS[1] .. 'flow:' .. flow, 'left', open)
    local failed = math.min(lost, (tonumber(left or '') or 0) - open)
    if failed > 0 then
      redis.pcall('HINCRBY', KEYS[1] .. 'flow:' .. flow, 'failed', failed)
      redis.pcall('HINCRBY', KEYS[1] .. 'flow:' .. flow, 'unhandled', failed)
    end
    flows.end_flow(flow)
  end)
end

-- Corrects a large flow's count of unfinished tasks, unless the flow has changed since they were
-- counted. `subject` is "<flow ID> <token> <open> <lost>"; see flows/count_unfinished_page.
local function repair_counted_flow(subject)
  local flow, token, open, lost = string.match(subject, '^(%w+) ([^ ]+) (%d+) (%d+)$')
  if flow and flow_token(flow) == token then
    repair_unfinished_count(flow, tonumber(open), tonumber(lost))
  end
end

local function repair_flow_index(flow, about, index, score, what)
  if zset_has(index, flow) then return end
  report_problem(flow, about, what, 'listed', function()
    redis.call('ZADD', KEYS[1] .. index, string.format('%.0f', score), flow)
  end)
end

local function repair_flow(flow)
  local key = KEYS[1] .. 'flow:' .. flow
  local state, name, ttl_s, created =
    unpack(redis.pcall('HMGET', key, 'state', 'name', 'ttl_s', 'created'))
  local about = { queue = '-', name = name or '-' }
  if not state or state == 'swept' then return end
  if state == 'staged' then
    local what = 'tasks staged for a flow had no expiry'
    -- A "staged" hash is a batch of tasks that have yet to be added to a flow. Schedule its
    -- deletion in an hour, in case they never are. The delay matches UNLAUNCHED_MS in
    -- flows/stage_page.
    return repair_flow_index(flow, about, 'flows:ended', now + 3600000, what)
  end
  repair_flow_index(flow, about, 'flows', tonumber(created) or now, 'a flow that was not listed')
  if state == 'building' or state == 'running' or state == 'retrying' then
    repair_flow_index(flow, about, 'flows:open', now, 'an unfinished flow was not listed as open')
  else
    local delete_at_ms = now + 1000 * (tonumber(ttl_s) or 0)
    repair_flow_index(flow, about, 'flows:ended', delete_at_ms, 'a finished flow had no expiry')
  end
  if redis.call('HEXISTS', key, 'at') == 1 and not zset_has('due', DUE.FLOW_RETRY .. flow) then
    report_problem(flow, about, 'its retry had stalled', 'resumed', function()
      redis.call('ZADD', KEYS[1] .. 'due', now, DUE.FLOW_RETRY .. flow)
    end)
  end
  -- Recount only a running flow that is not being retried. A large flow is counted over several
  -- calls instead, and corrected by repair_counted_flow.
  if flow_token(flow) == '' then return end
  local size = redis.call('LLEN', key .. ':ids')
  if size <= FLOWS.COUNTED_MAX then
    repair_unfinished_count(flow, count_unfinished(flow, 0, size - 1))
  end
end

return { repair_counted_flow = repair_counted_flow, repair_flow = repair_flow }
