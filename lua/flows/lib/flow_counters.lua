--[[
flows/lib/flow_counters: reads HASH flow:<id>, which holds a flow's state and counters.

This header is the reference for that HASH. Times are in milliseconds since 1970, and a missing
counter means 0.

The field `state` has one of these values:

  building   flows/stage_page is storing the tasks. flows/start then sets `running`. So does
             flows/cancel, in order to end the flow
  running    the flow has started. It ends once all its tasks and callbacks have ended
  succeeded  the flow has ended without an unhandled failure
  failed     the flow has ended with an unhandled failure
  cancelled  the flow has ended after flows/cancel
  retrying   a retry is resetting the tasks after a failure or cancellation, and will then set
             `running`
  swept      flows/lib/delete_flow is deleting the flow. Any state except `running` and `retrying`
             can lead here
  staged     the HASH is not a flow, but a large batch of tasks for a running flow. flows/add_tasks
             moves the tasks into that flow, and deletes the HASH

General fields:

  name       the display name
  about      JSON with the description, labels and other details, see flows/start
  created    when the first page of tasks was stored
  started    when flows/start started the flow
  ended      when the flow ended; a retry deletes this field
  ttl_s      how many seconds the flow is kept after it ends
  kept       set while flows/cleanup keeps the flow beyond ttl_s, because something has failed
  searched   how many tasks flows/cleanup has searched for a dead letter, between its calls
  reply_to   the comma-separated reply lists to notify when the flow ends
  callbacks  the concatenated IDs of the tasks that run when the flow succeeds or fails
  outcome    the state in which the flow will end; set when only callbacks are left
  stuck      why the flow makes no progress, see flows/mark_stuck
  signal <name> <n>  the number of the signal that the flow's nth wait for <name> has received, see
                     tasks/lib/signal_queue

Counters, see flows/lib/propagate_completion. A retry recounts all of them except `total`:

  total      all tasks of the flow
  left       tasks that have not ended
  failed     tasks that have failed
  skipped    tasks that were skipped
  cancelled  tasks that were cancelled, directly or because a parent failed
  handled    failures that a fallback, a child or a waiting handler has handled
  unhandled  failures and cancellations that nothing has handled; any of them fails the flow
  undecided  failed or cancelled tasks whose outcome has not reached all their children yet

Fields of a cancellation, see flows/cancel. The last three exist only between its calls:

  cancel         when the cancellation was requested; a retry deletes this field
  cancel_at      the index of the next task to cancel, in LIST flow:<id>:ids
  cancel_reason  the `reason` argument of flows/cancel
  cancel_force   the `force` argument of flows/cancel

Fields of a retry, which makes two passes over the tasks, see flows/lib/retry_flow:

  retried      the nonce of the latest retry
  at           the index of the next task to process; exists only during a retry
  edges_at     "<task id> <offset>": where the first pass continues within one task's edges
  firing       set during the second pass
  partial      set during a retry that was caused by requeuing a single task
  requeued     the queue of a requeued task. While this is set, the flow is retried instead of
               failing
  purged_node  the ID of a task whose arguments were deleted, which makes flows/retry reject the
               flow

Fields for adding a large batch of tasks to a running flow (for the prefixes, see FLOW_FIELD):

  into           on a staged batch: the ID of the flow that will get the tasks
  e:<task id>    on a staged batch: set if this existing task has edges to the new tasks
  g:<batch id>   on the flow: how many tasks the batch has added; also detects a repeated call
  merged         on the flow: when the last batch was added

Other keys of a flow:

  LIST flow:<id>:ids    the IDs of its tasks, in order
  LIST flow:<id>:graph  the pages of its graph, see flows/get_graph_page
  LIST children:<id>    the edges to its root tasks, which have no parent

Indexes of a shard's flows:

  ZSET flows        all flows, scored by creation time
  ZSET flows:open   unfinished flows, scored by the time of their last progress
  ZSET flows:ended  ended flows, scored by when flows/cleanup may delete them. It also lists the IDs
                    in the states `building` and `staged`, which expire after an hour
  SET flows:staged  the staged batches

flow_fields_of also returns a field `moved`, which is not stored. It is the time of the flow's last
progress, taken from `ended` if the flow has ended, and otherwise from the score in flows:open.
]]
-- Returns {field, value, ...}; empty when there is no such flow.
local function flow_fields_of(flow)
  local key = KEYS[1] .. 'flow:' .. flow
  local flat = redis.pcall('HGETALL', key)
  -- The key has the wrong type. Return an invalid field, so that the client reports unrecognized
  -- data.
  if flat.err then return { 'created', 'a key of another type' } end
  if #flat == 0 then return flat end
  local ended, flow_name = unpack(redis.call('HMGET', key, 'ended', 'name'))
  local function add(name, value)
    flat[#flat + 1] = name
    flat[#flat + 1] = value
  end
  add('moved', ended or redis.call('ZSCORE', KEYS[1] .. 'flows:open', flow) or '0')
  if not flow_name then add('name', '-') end
  return flat
end

return { flow_fields_of = flow_fields_of }
