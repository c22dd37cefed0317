--[[
tasks/repair_inconsistency: verifies the problems that an audit suspects, and repairs them.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  epoch       the leader's epoch, or "" for any other caller
ARGV[2]  mode        "repair", or "look" to report problems without changing anything
ARGV[3...] suspects  up to 1000 pairs of kind and subject. The subject is a task ID, unless another
                     form is shown. Each kind checks that:
         task      the task's timers and index entries match its record, except for its ready list
         standing  a ready task is in its ready list. This is slow if the list is long
         line      the ready list "<queue>:<list>" is in its queue's index
         lease     the lease "<id>|<fence>" belongs to a running task
         due       the given member of ZSET due is still needed
         dead      a task in ZSET dead has failed
         held      a task in ZSET held is held
         cancel    a task in SET cancels is running
         payload, saved, budget, journal, output, emitters, signals, need, children, spawned, needs
                   a key of that kind has not outlived its task; see the table `repairs`
         flow      the flow with this ID is in the right indexes. A flow of up to 250 tasks is also
                   recounted
         left      a larger flow's count of unfinished tasks is right. The subject is "<id> <token>
                   <open> <lost>"; see flows/count_unfinished_page
         ripple    an ended task's remaining dependents will be notified
         orphan    some parent can still start a waiting task. The subject is "<id> <number of
                   incoming edges> <parent>,..."
         waiting   a task in ZSET waiting is waiting or suspended
         listening the task in "<id> <signal>" really waits for that signal
         unique    the unique key with this digest has a TTL or belongs to an unfinished task
         queue     the named queue is in SET queues
         permit    the tasks that hold the named limiter's permits are running or about to restart
         park      the tasks that wait for the named limiter are ready, and will be woken
         order     the named ordered limiter lists only unfinished tasks

Returns  a flat list with a subject and a description for each confirmed problem. In the mode
         "repair", the description includes the fix, and is also written as a "repaired" event.

An audit reads page by page while work continues, so its suspicions may be wrong. This script checks
each suspicion again, atomically.
]]
--- @import stale_epoch_error from lib/epoch
--- @import repair_counted_flow, repair_flow from flows/lib/repair_flow
--- @import flush_changes from tasks/lib/finalize_task
--- @import begin_audit, findings from tasks/lib/repair
--- @import repair_cancel, repair_dead, repair_due, repair_held_entry from tasks/lib/repair_indexes
--- @import repair_lease, repair_payload, repair_queue from tasks/lib/repair_indexes
--- @import repair_ready_list, repair_unique from tasks/lib/repair_indexes
--- @import repair_limit_order, repair_limit_permits from tasks/lib/repair_limits
--- @import repair_limit_waiting from tasks/lib/repair_limits
--- @import repair_missing_entry, repair_task from tasks/lib/repair_task
--- @import repair_edge_progress, repair_leftover, repair_needs from tasks/lib/repair_waits
--- @import repair_orphan, repair_signal_waiter, repair_waiting_entry from tasks/lib/repair_waits

local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
begin_audit(ARG.epoch, ARG.mode)
local repairs = {
  task = repair_task,
  standing = repair_missing_entry,
  permit = repair_limit_permits,
  park = repair_limit_waiting,
  order = repair_limit_order,
  orphan = repair_orphan,
  listening = repair_signal_waiter,
  ripple = repair_edge_progress,
  waiting = repair_waiting_entry,
  flow = repair_flow,
  left = repair_counted_flow,
  saved = repair_leftover('checkpoint:', 'checkpoints of a missing task'),
  budget = repair_leftover('budget:', 'spending of a missing task'),
  journal = repair_leftover('journal:', 'journal of a missing task'),
  output = repair_leftover('output:', 'output of a missing task'),
  emitters = repair_leftover('output-steps:', 'output of a missing task'),
  signals = repair_leftover('unread-signals:', 'unread signals of a missing task'),
  need = repair_leftover('pending-parents:', 'dependency counters of a missing task'),
  spawned = repair_leftover('spawned:', 'spawn keys of a missing task'),
  needs = repair_needs,
  children = repair_leftover('children:', 'edges from a missing task'),
  line = repair_ready_list,
  lease = repair_lease,
  due = repair_due,
  dead = repair_dead,
  held = repair_held_entry,
  cancel = repair_cancel,
  payload = repair_payload,
  unique = repair_unique,
  queue = repair_queue,
}
for at = ARG_INDEX.suspects, #ARGV, 2 do
  local kind, subject = ARGV[at], ARGV[at + 1]
  repairs[kind](subject)
end
flush_changes()
return findings
