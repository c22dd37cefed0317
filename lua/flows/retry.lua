--[[
flows/retry: retries a flow's unsuccessful tasks, one page per call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID
ARGV[2]  nonce     a unique ID for this retry of the flow. Pass the same value for every page.
ARGV[3]  limit     how many tasks to process, 1 to 1000
ARGV[4]  needs     the queue room that the flow needs, see flows/lib/admit_flow

Returns  {"more"} if the caller should call again, or {"done", n} once the flow is running again
         with n unfinished tasks. The other replies mean that nothing was changed:
         {"state", state}                  the flow is unfinished, has succeeded, or was already
                                           retried
         {"missing"}                       there is no such flow
         {"purged", id}                    this task cannot run again, because its arguments were
                                           deleted
         {"no-room", queue, tasks, bytes}  this queue is too full; see flows/lib/admit_flow

flows/lib/retry_flow does the work. If a client stops halfway, the next call continues its retry,
even with a different nonce. If no call comes within CALLER_MS, the timer DUE.FLOW_RETRY continues
it.
]]
--- @once
--- @import now from lib/clock
--- @import admit_flow, reserve_room from flows/lib/admit_flow
--- @import new_retry from flows/lib/retry_flow
--- @import flush_changes from tasks/lib/finalize_task

local CALLER_MS = 5000
local flow = ARG.flow
local nonce = ARG.nonce
local limit = tonumber(ARG.limit)
local key = KEYS[1] .. 'flow:' .. flow

local retry = new_retry(flow)
local state, last_nonce, at, is_partial =
  unpack(redis.call('HMGET', key, 'state', 'retried', 'at', 'partial'))
if not state then return { 'missing' } end

local function done_reply()
  return { 'done', tonumber(redis.call('HGET', key, 'left') or 0) }
end

local function find_retry_refusal()
  local purged_node = redis.call('HGET', key, 'purged_node')
  if purged_node then return { 'purged', purged_node } end
  return admit_flow(ARG.needs)
end

-- A retry can begin if the flow has failed or was cancelled. It can also replace a partial retry
-- (caused by requeuing a single task) that is still resetting tasks.
local can_begin = state == 'failed' or state == 'cancelled' or (state == 'retrying' and is_partial)
if can_begin and last_nonce ~= nonce then
  local refusal = find_retry_refusal()
  if refusal then return refusal end
  retry.begin(nonce)
  reserve_room(flow, ARG.needs)
elseif not at or is_partial then
  -- No full retry is in progress. If the nonce matches, the caller's retry has already finished.
  if last_nonce ~= nonce then return { 'state', state } end
  return done_reply()
elseif last_nonce ~= nonce then
  redis.call('HSET', key, 'retried', nonce) -- Another caller began this retry. Take it over.
end
local more = retry.next_page(limit)
if more then redis.call('ZADD', KEYS[1] .. 'due', now + CALLER_MS, DUE.FLOW_RETRY .. flow) end
flush_changes()
return more and { 'more' } or done_reply()
