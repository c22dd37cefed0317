--[[
tasks/enqueue: creates up to 500 tasks of one shard.

KEYS[1]  root      prefix of every key of the shard; the script touches nothing outside it

ARGV[1]  on_full   what to do if the queue is full. "reject" creates no task, "wait" creates as many
                   as fit, and "force" ignores the capacity. Append "!" to enqueue even while the
                   fleet is read-only; see lib/read_only
ARGV[2...] groups  groups of tasks that differ only in ID and arguments. Each group has:
         spec        the queue, task name and options, encoded as in tasks/lib/record
         queue       the queue name
         list        the name of the tasks' ready list; see tasks/lib/ready_lists
         delay       the delay in milliseconds, or a start time as @<milliseconds since 1970>
         expires_ms  how long the tasks may wait before they start, or 0 for no limit
         total_ms    how long each task may take in total, or 0 for no limit
         unique      the unique key's digest, optionally followed by a UNIQUE_MODE; "" for none.
                     A late enqueue (see tasks/lib/unique_keys) appends an ID with its call's time
         reply_to    the list on which the caller waits for the results, or "" for none (see
                     tasks/notify_on_completion)
         amount      the number of tasks. Each follows as two values: its ID, and its arguments as a
                     JSON object

Returns  {"ok", status, ...}, with an ENQUEUED code for each task, in order
         {"full", queue, depth, high, bytes, max_bytes} if a full queue rejected the call. The
         numbers are the queue's current and maximum size, in tasks and in bytes
         the error STOPPED <who and why> if the fleet is read-only

Enqueueing is idempotent for each ID, so a call whose reply was lost may simply be made again.
]]
--- @guard replica_error from durability/lib/require_replica
--- @inline lib/reserve lib/layout durability/lib/require_replica tasks/lib/plain_enqueue
--- @import read_only_error from lib/read_only
--- @import create_tasks, read_groups, reply_if_created from tasks/lib/create_tasks
--- @import enqueue_plain from tasks/lib/plain_enqueue

-- Try the fast path for a single simple task.
if enqueue_plain(ARGV, ARG_INDEX.groups) then return { 'ok', ENQUEUED.CREATED } end

-- The general path. It handles every enqueue that the fast path above cannot.
local groups = read_groups(ARGV, ARG_INDEX.groups, true)
local refused = read_only_error(ARG.on_full)
-- A call that is repeated after a lost reply must report the tasks that it created, even if the
-- fleet has become read-only since.
if refused then return reply_if_created(groups) or refused end
return create_tasks(ARG.on_full, groups)
