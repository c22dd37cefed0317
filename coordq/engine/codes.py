"""Names for the letters that coordq stores in Redis or exchanges with its scripts.

Python imports these classes. A Lua script writes the same names, such as `FLAG.HOLDS_PERMITS`, and
the loader replaces them with their letters. `scripts/generate` lists them in
lua/README.md. The letters are part of the stored format, so never change or reuse one.

They are plain strings and not enums, which would slow down both the import and every comparison.
"""

from typing import Final

# -- Shared numbers, which the loader inlines because Lua locals cost time on every call -----------


class WORK:
    """Work budgets that keep scripts short. One unit is about one Redis command. See `lib/work`."""

    PER_CALL: Final = 500
    """The work budget of one script call, in units of about one Redis command."""
    PER_TRANSITION: Final = 10
    """The work units charged for changing one task's state or processing one flow edge.

    A script call may use `PER_CALL` units in total.
    """
    BYTES_PER_UNIT: Final = 512
    """The number of copied bytes that cost a script one unit of its `PER_CALL` budget."""


class LENGTH:
    """The lengths of parts of the stored format."""

    ID: Final = 22
    """The length of a task ID or flow ID."""
    TIME: Final = 9
    """The length of a base32hex timestamp, as at the start of an ID."""
    SECOND: Final = 7
    """The number of leading characters in an ID that give its creation time to about a second."""
    UNIQUE_DIGEST: Final = 22
    """The length of a unique key's digest."""
    TURN_MAX: Final = 8
    """The maximum number of tasks claimed in a row from one ready list if others have tasks too.

    See `tasks/lib/ready_lists`.
    """
    HISTORY_PAGE: Final = 16_384
    """The size in bytes at which the task history starts a new page (one Redis string)."""
    SPARE_ARGUMENTS_MIN: Final = 256
    """Arguments of at least this many bytes may be deleted from ended tasks to free memory.

    See `tasks/lib/spare_data`.
    """
    INLINE_MAX: Final = 2048
    """The maximum size in bytes of arguments or an outcome stored inside the task record."""
    PAGE: Final = 262_144
    """The soft size limit of a script's reply in bytes. No more values are added once it is hit."""


class LOSS:
    """The kinds of report that `engine/check_data_loss` stores."""

    POSSIBLE: Final = "0"
    """The Redis server was restarted or replaced, so writes may have been lost."""
    CERTAIN: Final = "1"
    """Writes were certainly lost: a timestamp that a process saw in Redis earlier is gone."""
    MAY_EVICT: Final = "p"
    """The server's policy is to evict keys."""
    EVICTED: Final = "e"
    """The server has evicted keys."""
    RESTART: Final = "r"
    """Redis restarted with no sign of data loss.

    No alert is raised. If a task is later not found, the error may mention the restart.
    """
    UNCONFIRMED_RESTART: Final = "u"
    """Redis restarted, and it is not yet known whether writes were lost.

    The report names a worker or supervisor that stored a timestamp before the restart. That
    process's next check will show whether the timestamp has survived.
    """


class CLOCK:
    """The thresholds for detecting a jump of Redis's clock."""

    STEP_MIN_MS: Final = 3000
    """The smallest clock jump that is corrected. Smaller jumps are harmless."""
    GAP_MIN_MS: Final = 20_000
    """If Redis's clock advances this much between two checks, a jump or an outage is suspected.

    Running workers and supervisors check the clock more often than this.
    """


class LEASE:
    """The numbers that leases and their grace periods depend on."""

    DEFAULT_MS: Final = 10_000
    """The default length of a worker's lease."""
    FIRST_WORKER_SCORE: Final = 1_125_899_906_842_624
    """2 ** 50. From here on, a score in ZSET lease stands for a worker (tasks/lib/worker_lease)."""
    OUTSIDE_GRACE_MAX_MS: Final = 60_000
    """The longest time for which an outside agent keeps an expired claim after an outage."""


class FILL_LEVEL:
    """Memory thresholds, as percentages of Redis's `maxmemory`. At 100, new work is rejected."""

    HISTORY: Final = 75
    """Above this percentage of `maxmemory`, the oldest task history is deleted.

    Stored task results whose value is None may then be deleted too; see `tasks/lib/spare_data`.
    """
    NEARLY_FULL: Final = 85
    """Above this percentage of `maxmemory`, coordq saves memory.

    It deletes purged records and expendable data (see `tasks/lib/spare_data`), and shortens stored
    errors.
    """
    RESERVE: Final = 110
    """The percentage of `maxmemory` up to which running tasks may write. See `lib/reserve`."""


class KEPT_RESULTS:
    """How long a task without a result TTL is kept. See `tasks/lib/keep_results`."""

    PROMISED_MS: Final = 600_000
    """The time for which a task without steps is kept in any case."""
    MS: Final = 86_400_000
    """The time for which its result is kept while the shard has room."""
    BYTES_MAX: Final = 134_217_728
    """The size of a shard's results at which further ones get only the promised time."""


class BLOB:
    """The references to large values, and their defaults. See `blobs/sweep`."""

    MARK: Final = '{ "$blob":'
    """The start of a reference. Other values are compact JSON, which has no space there."""
    RETENTION_MS: Final = 691_200_000
    """How long a value outlives its task: eight days, which is enough for a weekly backup."""


class TASKS:
    """The sizes and times of what is stored around tasks."""

    FRESH_WAIT_MS: Final = 3000
    """How long a handler's wait stays valid in Redis. A blocked handler renews it every second."""
    RESTART_S: Final = 600
    """How long a task waits for a worker with a particular code version to come back."""
    LOG_LINES_MAX: Final = 1000
    """The number of a task's newest log lines that Redis keeps, and a worker buffers."""
    HELD_RETRY_MAX_MS: Final = 3_600_000
    """The longest delay before a held task is retried automatically.

    A due time further away than this is only a placeholder: the task is waiting for new code,
    and no due time is displayed. See lua/tasks/lib/hold.lua.
    """
    OUTBOX_PAGE: Final = 50
    """The number of outbox entries per page."""
    EVENT_ENTRIES_MAX: Final = 8192
    """The length at which the event stream is trimmed."""
    TRACK_RECORD_RUNS: Final = 32
    """The number of runs in a track record.

    Older runs are dropped, so that old failures stop counting against an agent.
    """
    RQ_STARTED_S: Final = 90
    """The lifetime of an entry in RQ's StartedJobRegistry."""


class CRASHES:
    """The counts of crashes at which a task or message is treated differently."""

    MAX: Final = 3
    """The default limit on worker crashes per task."""
    SUSPECT: Final = 2
    """The number of crashes after which a task or message is suspected of causing them."""
    SHARED_MAX: Final = 10
    """After this many shared crashes, a suspect goes last, and runs alone to its end."""


class TENANT_WEIGHT:
    """The range of a tenant's weight. See `tasks/lib/tenant_fairness`."""

    MIN: Final = 0.001
    """The smallest weight."""
    MAX: Final = 1000
    """The largest weight."""


class JOBS:
    """The sizes and times of jobs."""

    CANCEL_KEPT_MS: Final = 604_800_000
    """How long a job stays cancelled, so that its late tasks and messages are stopped too."""
    COST_GROUPS_MAX: Final = 200
    """How many combinations of agent, task name and model one shard's part of a bill has."""
    TENANT_COST_KEPT_MS: Final = 5_356_800_000
    """How long a tenant's cost is kept at least, so that last month's invoice can be written."""
    TENANT_COST_BYTES_MIN: Final = 16_777_216
    """The memory that the costs of tenants may use on a shard, however small the history is."""
    RUN_TOTALS_KEPT_MS: Final = 600_000
    """How long a run's spending is remembered, so that a repeated report adds nothing."""
    CALL_HOLDER_MS: Final = 30_000
    """How long the model call of a crashed listener keeps its permit."""
    LOG_BYTES_MAX: Final = 33_554_432
    """The maximum size of a job's log on one shard. The oldest items are deleted."""
    LOG_KEPT_MS: Final = 86_400_000
    """How long a job's log is kept after its last item, even if the first task has expired."""
    LOG_QUIET_MAX_MS: Final = 2_592_000_000
    """How long a job's log is kept after its last item, even if the job has not ended."""
    MESSAGES_MAX: Final = 100
    """How many of a job's latest messages on each shard can keep its stream open."""
    MESSAGE_WAIT_MS: Final = 600_000
    """How long a message that is not acknowledged keeps its job's stream open."""


class FLOWS:
    """The sizes and times of flows."""

    BUILDING_MAX_MS: Final = 10_000
    """How long a client waits for a partly stored flow to start before giving up."""
    COUNTED_MAX: Final = 250
    """The maximum number of a flow's tasks that one call counts.

    Larger flows are counted in pages, with `count_unfinished_page`.
    """
    FALLBACKS_MAX: Final = 100
    """The maximum length of a chain of fallbacks to follow from one task."""
    CONDITION_DEPTH_MAX: Final = 32
    """The maximum nesting depth of a condition tree."""


class BUS:
    """The times and reply formats of the bus."""

    HAS_ALL: Final = 0
    """In a reply of `bus/acquire_exclusive_consumer`: the consumer has all of a channel."""
    HAS_UNREAD: Final = 1
    """In that reply: the channel has unread messages."""
    COMES_LATER: Final = 2
    """In that reply: messages await redelivery, or are held by another consumer."""
    COMPACT_WIDTH: Final = 2
    """The number of values for each message without details; see `bus/lib/receiver`."""
    DEFERRED_MS: Final = 10_000
    """How long a message that was handed back to Redis stays reserved for one listener.

    After that, any consumer may receive it, in case that listener no longer exists.
    """
    CONSUMER_SILENT_MS: Final = 60_000
    """How long a consumer may be inactive before it counts as dead."""


class PLANS:
    """The sizes and positions of stored plans."""

    CONFLICTS_KEPT: Final = 1000
    """The number of conflicts that a plan keeps."""
    START: Final = "0-0"
    """The position before the first entry of a plan's stream of edits."""


class MEMORY:
    """The sizes of the shared memory in Redis."""

    TEXT_BYTES: Final = 600
    """Redis's overhead in bytes for the key that holds an entry's content."""
    REVIEW_MAX: Final = 1000
    """The maximum number of entries in the ZSET `memory_keys.memory_review`."""


class REPEAT:
    """Limits for calls that a client retries after a lost reply."""

    WINDOW_MS: Final = 60_000
    """How long Redis remembers an applied call, so that a retry is not applied a second time."""


# -- Codes for tasks -------------------------------------------------------------------------------


class STATE:
    """The state of a task, which is the first letter of its record."""

    WAITING: Final = "w"
    """The task waits for its parents."""
    SCHEDULED: Final = "d"
    """The task waits for its delay, or for its next attempt."""
    READY: Final = "q"
    """The task can be claimed by a worker."""
    RUNNING: Final = "r"
    """A worker has claimed the task."""
    SUSPENDED: Final = "p"
    """The task waits for tasks, an approval, a signal or a time."""
    SUCCEEDED: Final = "s"
    """The task has a result."""
    FAILED: Final = "f"
    """The task is a dead letter."""
    CANCELLED: Final = "c"
    """The task was cancelled or skipped."""


class FLAG:
    """The one-letter flags at the end of the first line of a task's record.

    Use a capital letter for a new flag.
    """

    NONE: Final = "-"
    """The placeholder for an empty set of flags."""
    CANCEL_REQUESTED: Final = "x"
    """The task was cancelled while it ran, and its worker has to stop it."""
    TOTAL_TIMEOUT_PASSED: Final = "k"
    """The task's total timeout passed while it ran."""
    CLEANS_UP: Final = "C"
    """The task has to stop, and runs again only for its clean-up steps."""
    HELD: Final = "H"
    """The task waits for code that matches its journal. See `tasks/lib/hold`."""
    CACHED: Final = "M"
    """The task's last run may still be in a worker's memory; see run_cache/lib/reservation."""
    HAS_CHECKPOINT: Final = "s"
    """The task has checkpoint data, in the key `checkpoint:<id>`."""
    HAS_JOURNAL: Final = "t"
    """The task has a journal, in the key `journal:<id>`."""
    HAS_OUTPUT: Final = "f"
    """The task has written output, or a reader is waiting for its output."""
    GOT_OWN_SIGNALS: Final = "N"
    """Signals were sent to the task's unique key.

    The Redis key `unread-signals:<id>` may hold signals that the task has not read yet.
    """
    HOLDS_PERMITS: Final = "h"
    """The task holds permits of its limits."""
    EXCLUSIVE: Final = "Z"
    """The task holds the only permit of a limiter, so it was promised to run alone."""
    HAS_PLACE: Final = "O"
    """The task is in line at a limiter that runs tasks in order. See `limits/lib/ordered_keys`."""
    PAID_LIMITS: Final = "g"
    """The task's start has been counted against its limits."""
    REPORTED_SPENDING: Final = "i"
    """The task has reported its actual spending, which replaces its estimated `cost` in quotas."""
    HAS_BUDGET: Final = "w"
    """The task's budget and spending are tracked in the key `budget:<id>`."""
    NOT_ALONE: Final = "l"
    """The task is a suspect that waits for its turn, or runs beside other suspects."""
    STARTED_SUSPECT: Final = "R"
    """The task is a suspect, and its turn has come."""
    SURVIVED: Final = "V"
    """The task is a suspect whose previous run ended without a crash, for example in a wait."""
    SHARED_CRASH: Final = "X"
    """Occurs once for each time that the task has crashed beside other suspects."""
    DOUBTFUL_CRASH: Final = "Y"
    """Occurs once for each crash as the only suspect, if other tasks may have run beside it."""
    WAS_PUT_BACK: Final = "q"
    """`put-backs:<id>` counts how often the task was requeued without using an attempt."""
    BEGUN_BY_WORKER: Final = "B"
    """A worker has claimed the task before, so outside agents may not claim it."""
    LEFT_TO_WORKERS: Final = "W"
    """An outside agent skipped the task, which is now in a ready list that only workers use."""
    HAS_CHILDREN: Final = "m"
    """`children:<id>` holds edges to the tasks that wait for this task."""
    HAS_PENDING_PARENTS: Final = "n"
    """`pending-parents:<id>` counts the tasks that this task waits for."""
    END_PROPAGATED: Final = "z"
    """The task's outcome has been propagated to its children and its flow."""
    RETRY_PROPAGATES: Final = "y"
    """The task's flow is being retried, and the retry will pass its outcome to dependent tasks."""
    PARENT_FAILED: Final = "u"
    """The task was cancelled because a parent had failed."""
    SKIPPED: Final = "o"
    """The task was skipped."""
    ENDED_WAITING: Final = "E"
    """The task is a flow node that ended while it was still waiting for its parents."""
    RUNS_AS_FALLBACK: Final = "v"
    """The task was started as the fallback of a failed task.

    The flag has a second meaning on a flow's callback task: the flow was retried after the callback
    had been triggered, so the callback must run again when the flow next ends.
    """
    FAILURE_UNHANDLED: Final = "b"
    """The task's failure was not handled, so its flow fails."""
    FAILURE_HANDLED: Final = "a"
    """The task's failure counts as handled, because a handler in its flow waited for the task."""
    SPAWNED_IN_FLOW: Final = "j"
    """A handler spawned the task into a flow, so cancelling the task does not fail the flow."""
    NEEDED_BY_OTHERS: Final = "r"
    """`needed-by:<id>` lists the tasks that still need this task's record."""
    NEEDS_OTHERS: Final = "d"
    """Redis keeps other tasks' records or messages for this task, in case this task runs again.

    The flag is set when the task spawns a task, waits for a task or publishes a message. See
    `tasks/lib/needs`.
    """
    HAS_REMOTE_KEYS: Final = "K"
    """The task has spawned children or published messages on another shard.

    The other shard lists them in its key `spawned:<task ID>`.
    """
    PURGED: Final = "p"
    """The task was purged, and is deleted as soon as nothing needs it."""
    CANCELLED_WITH_PARENT: Final = "c"
    """The task was cancelled together with the task that spawned it."""
    DROPPED: Final = "D"
    """The task was discarded when its parent was rewound to an earlier step (`journal/rewind`).

    Retrying the flow does not run the task again.
    """
    OUTCOME_USED: Final = "U"
    """A plan or another task has used this task's outcome.

    This task therefore cannot be rewound to an earlier step.
    """
    SUPERSEDED: Final = "S"
    """A later task with the same unique key was accepted, so this task cannot be requeued."""
    QUEUE_PURGED: Final = "Q"
    """A queue purge cancelled the task, so its arguments may be deleted."""
    ARGUMENTS_DELETED: Final = "A"
    """The task's arguments were deleted, so it cannot run again.

    See `tasks/lib/delete_arguments`.
    """
    JOURNAL_DELETED: Final = "J"
    """The task's journal was deleted to free memory. See `tasks/lib/delete_journal`."""
    OUTPUT_DELETED: Final = "T"
    """The task's output was deleted to free memory. See `tasks/lib/delete_journal`."""
    RELEASED_NEEDS: Final = "e"
    """The task was purged or has expired. Its outcome can be read, but it cannot be requeued."""
    ERASED: Final = "G"
    """The task was erased, but others still need its record. See `jobs/erase_tasks`."""


class OPTION:
    """The options in the second line of a task's record, each written as `<letter>=<value>`."""

    PRIORITY: Final = "p"
    """The task's priority, from 0 (critical) to 3 (low). Defaults to 2."""
    REQUIREMENT: Final = "r"
    """The role and capabilities required to run the task: `<role>+<capability>+...`."""
    MAX_ATTEMPTS: Final = "m"
    """The maximum number of attempts. Defaults to 9."""
    MAX_CRASHES: Final = "K"
    """The number of worker crashes after which the task becomes a dead letter."""
    RESULT_TTL: Final = "t"
    """How long the result is kept, in seconds. Defaults to 600, or a day if the task has steps."""
    QUEUE_TIMEOUT: Final = "x"
    """How long the task may wait before it starts, in milliseconds."""
    TOTAL_TIMEOUT: Final = "d"
    """How long the task may take in total, in milliseconds."""
    RUN_TIMEOUT: Final = "y"
    """The timeout of one run in milliseconds.

    For a flow node without a handler, such as an approval, it is the timeout of the wait.
    """
    ESTIMATE: Final = "g"
    """How long the task is expected to run, in milliseconds."""
    BACKOFF: Final = "b"
    """The task's encoded backoff policy. `coordq/work/tasks/options/backoff.py` has the format."""
    UNIQUE: Final = "u"
    """The digest of the task's unique key."""
    UNIQUE_FOR: Final = "U"
    """How long the task's unique key is held, in milliseconds."""
    UNIQUE_MODE: Final = "X"
    """What enqueueing does if another task holds the unique key. See the class `UNIQUE_MODE`."""
    DELAY: Final = "W"
    """The requested delay of a task with a unique key, in the format of `tasks/enqueue`."""
    HEADERS: Final = "h"
    """The task's headers, as percent-encoded JSON."""
    SCHEDULE: Final = "c"
    """The schedule that created the task: `<schedule>@<occurrence_ms>`, with 0 for a manual run."""
    TENANT: Final = "T"
    """The task's tenant."""
    LIMITS: Final = "l"
    """The task's limits: `<limit>[:<key>],...`."""
    LIMIT_TEMPLATES: Final = "V"
    """Limits whose keys depend on the task's arguments, as percent-encoded JSON.

    A worker still has to fill in these keys.
    """
    COST: Final = "C"
    """The units charged to the task's limits when it starts. Defaults to 1."""
    BUDGET: Final = "M"
    """The task's budget: how much it and its child tasks may spend, for example in tokens."""
    INHERITED_BUDGETS: Final = "N"
    """The IDs of the tasks whose budgets this task's spending is charged to."""
    JOB: Final = "j"
    """The ID of the task's job. Without it, the job is the task's flow, or starts with the task."""
    IS_CLEAN_UP: Final = "z"
    """Marks a task that a clean-up step has caused, which runs even if its job is cancelled."""
    DELIVERY: Final = "Y"
    """The message that the task of a durable listener handles, and where that message waits.

    The format is `<shard>,<group>,<stream>,<entry ID>,<envelope>`, with the envelope as
    percent-encoded JSON.
    """
    HAD_OUTPUT: Final = "Z"
    """Marks the summary of a job's first task in the history, if the task has emitted output."""
    FLOW: Final = "f"
    """The ID of the task's flow."""
    EDGES: Final = "e"
    """The edges to the task's children. See `flows/lib/edge_rules`."""
    CONDITIONS: Final = "Q"
    """The conditions on the task's outgoing edges in a flow: one per line, percent-encoded."""
    FALLBACK: Final = "k"
    """The task that runs if this one fails."""
    FALLBACK_FOR: Final = "a"
    """On a fallback task, the ID of the task whose failure triggers the fallback."""
    DELAY_AFTER_PARENTS: Final = "D"
    """How long the task waits after its parents have ended, in milliseconds."""
    WAITS_FOR: Final = "w"
    """The event that the node awaits: `a` (an approval), `s:<signal>` or `t` (a time)."""
    SIGNAL_OCCURRENCE: Final = "O"
    """Which occurrence of the signal the node waits for. Defaults to 1."""
    DEPENDS_ON: Final = "B"
    """The IDs of up to 100 tasks that this task depends on. Used only outside flows."""
    SPAWNED_BY: Final = "S"
    """The task that spawned this task."""
    MESSAGE_CHAIN: Final = "v"
    """The chain of bus messages that caused the task to be enqueued, used to stop message loops.

    The format is `<channel>,<hops>,<via>,<repliers>`, percent-encoded. These are the fields of
    `MessageChain`.
    """
    DEPTH: Final = "n"
    """The task's spawn depth: its number of ancestors, up to the nearest detached one."""
    CALLBACK: Final = "E"
    """Marks a flow's success (`s`) or failure (`f`) callback, or a callback's child (`x`)."""
    CONTENT_DIGEST: Final = "I"
    """The digest of the task's name and arguments, if the caller chose the task ID.

    In a request, it may be provisional; see `tasks/lib/provisional_digest`.
    """
    PLAN: Final = "P"
    """The plan that started the task."""
    PLAN_TASKS: Final = "J"
    """The task's spending also counts toward these plan items' tasks: `<plan>@<task_id>,...`."""
    MAPPED_ROUTE: Final = "R"
    """The task that a flow's map node runs for each item, as `<name>[@<requirement>]`.

    When a worker adds that task to the catalog, the map node moves to the task's declared queue.
    """
    OWN_HEADERS: Final = "H"
    """The headers that were set on the task itself, as opposed to its flow's default headers.

    They are stored separately so that they can override the headers that the task's handler
    declares. The option is removed once the handler's options have been applied; see `UNDECLARED`.
    """
    PARTLY_DECLARED: Final = "L"
    """Marks a task that has all its handler's declared options except the unique key or delay.

    The first worker to claim the task applies the missing options. The value has the same format as
    in `UNDECLARED`.
    """
    UNDECLARED: Final = "G"
    """The task does not have the options that its handler declares.

    This happens if the task was enqueued before any worker had added its name to the catalog. The
    value lists the options that the caller set explicitly, or is `-` if there are none.
    """


class STATES:
    """Groups of task states, each written as a string of state letters.

    Lua tests membership with a pattern, or with `string.find(STATES.ENDED, task.state, 1, true)`.
    """

    ENDED: Final = "sfc"
    """The states of a task that has ended: succeeded, failed and cancelled."""
    BLOCKED: Final = "wp"
    """The states in which a task may be waiting for other tasks: waiting and suspended."""
    UNFINISHED: Final = "qrdwp"
    """The letters of all the states in which a task has not yet ended."""
    ALL: Final = "qrsdwpfc"
    """Every state."""


class OUTCOME:
    """How a run has ended, as a worker tells `tasks/finish`."""

    SUCCEEDED: Final = "s"
    """The handler has returned a result."""
    RETRY: Final = "t"
    """The task has failed, and runs again after a delay."""
    RETRY_STEP: Final = "r"
    """A step has failed, so the task runs again after a delay, without using an attempt."""
    FAILED: Final = "f"
    """The task has failed and will not be retried."""
    SNOOZE: Final = "z"
    """The task runs again after a delay, without using an attempt."""
    RELEASE: Final = "l"
    """The worker returns the task to the front of its queue, without using up an attempt."""
    INTERRUPTED: Final = "i"
    """The worker returns a task whose handler had already started, without using an attempt.

    Unlike RELEASE, this appears in the history as a restart.
    """
    CANCELLED: Final = "c"
    """The worker has stopped the task."""
    SUSPEND: Final = "p"
    """The task suspends until its wait ends. See `tasks/lib/suspend`."""
    CONTINUE: Final = "n"
    """The task starts again with new arguments. See `journal/lib/continue`."""
    RATE_LIMITED: Final = "k"
    """The task runs again later without using an attempt, and a limiter is paused fleet-wide."""
    PARK: Final = "w"
    """The task waits until one of its steps can get a permit, without using an attempt.

    See `limits/lib/step_limits`.
    """
    REROUTE: Final = "h"
    """This worker cannot parse the task's arguments, so the task is postponed.

    This uses no attempt. A worker with another version of the code may claim the task at once; see
    `tasks/lib/reroute`.
    """
    HOLD: Final = "d"
    """The worker's code does not match the task's journal. See `tasks/lib/hold`."""
    SET_LIMITS: Final = "m"
    """The worker returns the task to its queue, and stores the task's limits.

    The worker has computed these limits from `OPTION.LIMIT_TEMPLATES`.
    """
    SET_UNIQUE: Final = "u"
    """The task is requeued with the unique key and delay that its handler declares.

    This happens if the task was enqueued without these two options; see `OPTION.PARTLY_DECLARED`.
    It does not use up an attempt.
    """


class ENQUEUED:
    """The result of trying to enqueue or requeue a task. See `tasks/lib/admission`."""

    CREATED: Final = "+"
    """This call or an earlier call created the task."""
    DUPLICATE: Final = "="
    """Another task holds the unique key. In the reply, that task's ID follows this character."""
    HOLDER_CANCELLED: Final = "~"
    """The task that holds the unique key was cancelled, but is still running.

    In the reply, that task's ID follows this character.
    """
    NO_ROOM: Final = "-"
    """The queue is full, or this shard's portion of the queue's capacity is used up."""
    SHED: Final = "!"
    """The queue was full of tasks at least as urgent, so the new task became a dead letter."""
    ID_CONFLICT: Final = "?"
    """The same task ID was already enqueued with a different name or different arguments."""
    CANNOT_ORDER: Final = "#"
    """The task was rejected, because one of its limits cannot guarantee to run it in order.

    In the script's reply, this character is followed by the reason.
    """
    UNSTARTED_NODE: Final = "^"
    """The task cannot be requeued, because it ended while waiting for its parents in a flow.

    In the reply, the flow ID follows this character.
    """
    UNFINISHED_PARENT: Final = "<"
    """The task cannot be requeued, because one of its parents has not succeeded.

    In the reply, the parent's ID follows this character, if the ID is known.
    """
    SUPERSEDED: Final = ">"
    """The task must not run again, because a later task with its unique key was accepted."""
    ARGUMENTS_DELETED: Final = "%"
    """The task cannot run again, because its arguments, journal or output were deleted."""


class UNIQUE_MODE:
    """What happens when a task is enqueued with a unique key that another task holds.

    If no mode is set, the new task is treated as a duplicate.
    """

    REPLACE: Final = "r"
    """The existing task gets the new task's arguments and options, if it has not started yet."""
    DEBOUNCE: Final = "d"
    """The existing task gets the new arguments and options, and its delay starts again.

    The task is never postponed beyond the expiry of its unique key.
    """
    KEEP_LAST: Final = "k"
    """Like REPLACE, but if the task with the key is running, the new task waits for it to end."""


class SPAWN_MODE:
    """Whether a child task is cancelled together with the task that spawned it."""

    ATTACHED: Final = "a"
    """The child task is cancelled when the task that spawned it is cancelled."""
    DETACHED: Final = "d"
    """The child runs regardless of what happens to its parent."""


class LIMIT_WINDOW:
    """How a limit counts its rate."""

    BUCKET: Final = "b"
    """The rate is enforced with a token bucket."""
    SLIDING: Final = "s"
    """The rate is enforced with a sliding window."""
    SHARED_BUCKET: Final = "B"
    """All shards share one token bucket on shard 0."""
    SHARED_SLIDING: Final = "S"
    """All shards share one sliding window on shard 0."""


class LIMIT_POLICY:
    """What happens to a task when all permits of a limit are taken."""

    QUEUE: Final = "q"
    """The task waits for a permit."""
    CANCEL_OLDEST: Final = "o"
    """Of the tasks that compete for the limiter's permits, the oldest is cancelled."""
    CANCEL_NEWEST: Final = "n"
    """Of the tasks that compete for the limiter's permits, the newest is cancelled."""
    SKIP: Final = "s"
    """The task is cancelled instead of waiting for a permit."""
    ORDERED: Final = "r"
    """The task waits for a permit, and for all earlier tasks of the same limiter.

    See `limits/lib/ordered_keys`.
    """


class NEEDED_AS:
    """Why another task needs this task's record to be kept. It is the score in `needed-by:<id>`."""

    CHILD: Final = 0
    """The record is needed by the task that spawned this task."""
    OTHER: Final = 1
    """The record is needed by a task that did not create this task.

    That task either waited for this task, or tried to spawn a child and was given this existing
    task instead.
    """
    RECORD_ONLY: Final = 2
    """Another task needs this task's record, but not its result.

    That task either spends from this task's budget, or calls this task's `on_end` hook.
    """


class END_NOTICE:
    """The built-in task that calls `on_end` hooks. See `tasks/lib/end_notice`."""

    NAME: Final = "coordq.on_end"
    """The name of the task that calls `on_end` hooks."""
    QUEUE: Final = "coordq.hooks"
    """The queue that every worker with `on_end` hooks serves."""
    HEADER: Final = "%22coordq-on-end%22%3A%22"
    """The percent-encoded start of the header by which a task requests its `on_end` hooks."""


class PLAN_TASK:
    """The names of the built-in tasks of plans."""

    DRIVER: Final = "coordq.plan"
    """The task that runs a plan."""
    ITEM: Final = "plan-item"
    """The task of an item that an outside agent claims."""


class DUE:
    """The kinds of timer in ZSET `due`.

    A member is one of these prefixes, usually followed by an ID. A task ID without a prefix is the
    timer that makes a scheduled task ready.
    """

    QUEUE_TIMEOUT: Final = "x"
    """The timer for a task's queue timeout, which limits how long it may wait to start."""
    TOTAL_TIMEOUT: Final = "y"
    """The timer for a task's total timeout."""
    WAIT_TIMEOUT: Final = "z"
    """The timer that ends a suspended task's wait when its time is up."""
    WAIT_EDGES: Final = "w"
    """The timer that continues adding or removing the edges of a waiting task.

    A task has one dependency edge for each task that it waits for. One script call handles only a
    limited number of edges, and this timer handles the next batch.
    """
    KEPT_PERMITS: Final = "h"
    """The timer that releases a task's permits if the task is not restarted after a worker crash.

    The task keeps its permits for a minute after the crash.
    """
    PERMIT_CHECK: Final = "g"
    """The timer on shard 0 that checks whether a task still uses a permit that shard 0 granted."""
    STEP_CHECK: Final = "p"
    """The timer that checks whether a step still needs its permit, or is still waiting for one.

    The prefix is followed by the name of the step's entry; see `limits/lib/step_limits`.
    """
    STEP_TURN: Final = "t"
    """The timer that resumes a task whose step was waiting for a permit and can now get one."""
    END_SNOOZE: Final = "n"
    """The timer that ends a snooze early, as for the task that runs a plan that has changed."""
    REMOTE_WAIT: Final = "o"
    """The timer for a task that waits for tasks on other shards. It asks whether they have ended.

    Normally those shards send a notification, but a failover can lose it.
    """
    CYCLE_SEARCH: Final = "v"
    """The timer that continues a long search for tasks that wait for each other in a cycle.

    The prefix is followed by two task IDs; see `tasks/lib/cycle`.
    """
    LIMIT_ROOM: Final = "l"
    """The timer that wakes the tasks that wait for a limiter, whose name follows the prefix."""
    NEXT_EDGES: Final = "e"
    """The timer that continues to pass an ended task's outcome to the tasks that depend on it.

    It is set when there are too many of them for one script call.
    """
    CANCEL_PARENTS: Final = "c"
    """The timer that cancels a task's remaining parents; see `EARLY_START.CANCEL_REST`."""
    FLOW_RETRY: Final = "r"
    """The timer that continues a flow's unfinished retry, even if the requesting client is gone."""
    FLOW_CANCEL: Final = "f"
    """The timer that continues to cancel a flow that is too large for one script call."""
    SESSION: Final = "d"
    """A session that a task waits for may have timed out. The timer has the session's ID."""
    JOB_CANCEL: Final = "j"
    """The timer that cancels the remaining or new tasks of a cancelled job."""
    RETENTION: Final = "s"
    """The timer for cleaning up after a task; see `tasks/lib/retention`.

    The timer either expires the task's record, or does the next batch of a long clean-up. That
    clean-up cancels the task's children, and releases other records that the task was keeping
    alive.
    """


# -- Codes for flows, limits and shards ------------------------------------------------------------


class ENDING:
    """How a task has ended, which decides what happens to the tasks that depend on it."""

    SUCCEEDED: Final = "s"
    """The parent task has succeeded."""
    FAILED: Final = "f"
    """The parent is a dead letter."""
    PARENT_FAILED: Final = "u"
    """The parent was cancelled because one of its own parents failed."""
    SKIPPED: Final = "o"
    """The parent was skipped."""
    CANCELLED: Final = "c"
    """The parent was cancelled, for a reason other than being skipped or an upstream failure."""


class EDGE_ON:
    """The parent outcome that satisfies an edge. See `flows/lib/edge_rules`."""

    SUCCESS: Final = "s"
    """The edge is satisfied if the parent task has succeeded."""
    FAILURE: Final = "f"
    """The edge is satisfied if the parent task or one of its ancestors has failed."""
    ALWAYS: Final = "a"
    """The edge is satisfied once the parent task has ended, whatever its outcome."""


class EDGE_POLICY:
    """What happens to a child task that needs its parent to succeed, if the parent does not."""

    FAIL: Final = "f"
    """The child task is cancelled, and its own children inherit the failure."""
    SKIP: Final = "s"
    """The child is skipped."""
    CONTINUE: Final = "c"
    """The child task runs even though its parent did not succeed."""
    IGNORE: Final = "i"
    """The failed parent is ignored, and the child's other parents decide whether it runs.

    On an edge with `EDGE_ON.FAILURE` or `EDGE_ON.ALWAYS`, this policy means that running the child
    does not count as handling the failure.
    """
    RESUME: Final = "w"
    """The edge resumes a suspended task that waits for the parent. Requires `EDGE_ON.ALWAYS`."""


class EDGE_MARK:
    """The optional characters after the `EDGE_POLICY` in an edge. See `flows/lib/edge_rules`."""

    EARLY: Final = "!"
    """The child task may start before all its parents have ended."""
    REMOTE: Final = "@"
    """The child task is on another shard. The parent's ID follows this character."""
    EXISTING: Final = "?"
    """The task at this end of a new edge is already in the flow. Used only in script arguments."""


class EDGE_PROGRESS:
    """The status of an ended task whose outcome is still being passed to its dependent tasks.

    It is stored in HASH `edge-progress`. The letter is in uppercase if the flow must not end before
    that work is done.
    """

    UNHANDLED: Final = "n"
    """So far, no dependent task has handled or inherited a failure of this task."""
    HANDLED: Final = "t"
    """A dependent task has handled this task's failure, so the failure does not fail the flow."""
    PASSED_ON: Final = "p"
    """A dependent task has inherited this task's failure instead of handling it."""
    LATE: Final = "l"
    """The outcome is being passed to dependent tasks that were added after this task ended."""


class PENDING_FIELD:
    """The prefixes of fields of HASH `pending-parents:<id>`."""

    CONDITION: Final = "c"
    """The condition of an edge. The prefix is followed by the condition's number."""
    VALUE: Final = "v"
    """Caches whether an edge's condition holds for a large result.

    The prefix is followed by `<condition number>:<parent ID>`.
    """


class CONDITION:
    """The result of evaluating the condition on a flow's edge."""

    TRUE: Final = "+"
    """The condition is true for the parent's result."""
    FALSE: Final = "-"
    """The condition is false for the parent's result."""
    TOO_EXPENSIVE: Final = "?"
    """The condition was not fully evaluated, because that would block Redis for too long."""


class EARLY_START:
    """Whether a task may start before all its parents have ended."""

    NEVER: Final = "0"
    """The task waits for all its parents."""
    KEEP_REST: Final = "1"
    """The task may start before all its parents have ended. The remaining parents keep running."""
    CANCEL_REST: Final = "2"
    """The task may start before all its parents have ended. The remaining parents are cancelled."""


class FLOW_FIELD:
    """The prefixes of fields of HASH `flow:<id>`."""

    MERGED: Final = "g:"
    """Records that a batch of tasks was added to a running flow, so it is not added twice.

    The field is `g:<staging ID>`, and its value is the number of tasks. See `flows/stage_page`.
    """
    STAGED_EDGES: Final = "e:"
    """Marks an existing task that is getting edges to new tasks in a running flow.

    The field is `e:<task ID>`. The new edges wait in a temporary list, and this field lets that
    list be deleted with the flow. See `flows/stage_page`.
    """


class CALLBACK:
    """The values of `OPTION.CALLBACK`."""

    ON_SUCCESS: Final = "s"
    """The task runs when its flow succeeds."""
    ON_FAILURE: Final = "f"
    """The task runs when its flow fails."""
    SPAWNED: Final = "x"
    """The task was spawned by a flow's success or failure callback."""


class WAITS_FOR:
    """The values of `OPTION.WAITS_FOR`."""

    APPROVAL: Final = "a"
    """The node waits for an approval."""
    SIGNAL: Final = "s"
    """The flow node waits for a signal. The full value is `s:<signal name>`."""
    TIME: Final = "t"
    """The node waits until its delay has passed."""


# -- Codes for messages and the remaining features -------------------------------------------------


class LANE:
    """A message's priority. Each channel has a stream per priority, named `<lane><channel>`."""

    CRITICAL: Final = "c"
    """The message is delivered before all others."""
    NORMAL: Final = "n"
    """The default message priority."""
    LOW: Final = "l"
    """The message is delivered last, and may be dropped if the channel is full."""
    EVENTS: Final = "e"
    """Not a real priority. It lets consumers read the shard's event stream like a channel.

    The stream name `e<topic>` is an alias for the event stream.
    """


class CHANNEL:
    """The first character of a channel name, which gives its kind. Topics have no such prefix."""

    MAILBOX: Final = "@"
    """An agent's mailbox. The consumer group that reads it has the same name as the channel."""
    BROADCAST: Final = "*"
    """A broadcast to all mailboxes."""
    SESSION: Final = "~"
    """The turns of a session."""
    ONE_GROUP: Final = "!"
    """A channel for the dead-lettered messages that were requeued for a single consumer group."""


class MEMBERSHIP:
    """The state of a group in HASH `bus:channel-groups:<channel>`."""

    ACTIVE: Final = "+"
    """The group subscribes to the channel."""
    LEAVING: Final = "-"
    """The group has unsubscribed, but its messages have not all been dropped yet."""


class OWN_SIGNAL:
    """How the names of the signals begin that coordq sends to one task. An ID follows."""

    ANSWER: Final = "coordq.answer."
    """The answer to a question of `ctx.ask`."""
    SESSION: Final = "coordq.session."
    """The end of a session, or the failure of one of its speakers."""


class CONSUMER:
    """Reserved names of consumers."""

    NOBODY: Final = "-"
    """The name of a dummy consumer. It owns returned messages until they are redelivered."""


class ENTRY_FIELD:
    """The fields of a stream entry that holds a message, a session's turn, or events."""

    COMPACT: Final = "m"
    """The message's header and body, separated by a newline. Such an entry has no other field."""
    HEADER: Final = "h"
    """The message header, as JSON."""
    BODY: Final = "b"
    """The message body."""
    EXPIRES: Final = "x"
    """When the message expires, in milliseconds."""
    ORIGINAL_CHANNEL: Final = "c"
    """The channel to which a requeued message was first published."""
    RECIPIENTS: Final = "t"
    """The recipients of a turn in a session: `*` for all, or names such as `" ann bob "`."""
    SPEAKER: Final = "f"
    """The participant who sent a turn."""
    EVENTS: Final = "e"
    """One or more events, encoded by `lib/event`."""


class CHANNEL_FIELD:
    """The abbreviated field names in a channel's HASH, `bus:ch:<channel>`."""

    VERSION: Final = "v"
    """The value of the counter `bus:version` when the channel's subscribers were last computed.

    If the counter has changed since, they must be computed again.
    """
    USED_BYTES: Final = "b"
    """The total size of the channel's messages in bytes."""
    FULL_AT: Final = "w"
    """When a publisher last found the channel full, in milliseconds.

    There is one field for each priority, whose name is this prefix followed by a `LANE`.
    """


class GROUP_FIELD:
    """The abbreviated field names in a consumer group's HASH, `bus:g:<group>`."""

    LAST_EVENT: Final = "e"
    """The last entry of the stream of events that the group has read."""


class DEAD_FIELD:
    """The fields of an entry of STREAM `bus:dead`."""

    GROUP: Final = "g"
    """The consumer group that failed to handle the message.

    If empty, the dead letter applies to every group that had not yet read the message.
    """
    CHANNEL: Final = "c"
    """The channel to which the message was published."""
    LANE: Final = "l"
    """The message's priority, as a `LANE`."""
    REASON: Final = "r"
    """Why the message is a dead letter."""
    DELIVERIES: Final = "n"
    """How many times the message was delivered."""
    HEADER: Final = "h"
    """The message's header."""
    BODY: Final = "b"
    """The message's body."""
    TRACEBACK: Final = "t"
    """The listener's traceback, if there is one."""


class REPLY_FIELD:
    """The fields of an entry of STREAM `bus:replies:<asker>`."""

    REQUEST: Final = "a"
    """The id of the message that is answered."""
    NUMBER: Final = "n"
    """The number of this part of the reply, starting at 1."""
    KIND: Final = "w"
    """The kind of reply: `part`, `last` or `error`."""
    SENDER: Final = "f"
    """The sender of the reply."""
    BODY: Final = "b"
    """The body, as JSON."""
    GROUP: Final = "g"
    """The consumer group that sent the reply."""
    DELIVERY: Final = "d"
    """A random ID that is the same in all parts of one streamed answer."""
    QUESTION: Final = "q"
    """The request's sequence number among all requests of the same sender."""


class SETTLEMENT:
    """What a consumer does with a message that it holds."""

    ACK: Final = "a"
    """The consumer has handled the message."""
    NACK: Final = "n"
    """The consumer failed, so the message is redelivered after a delay."""
    RETURN: Final = "r"
    """The consumer did not start on the message, so the delivery does not count."""
    DEFER: Final = "p"
    """The consumer returns the message unhandled, and reserves it for a particular listener."""
    DEAD_LETTER: Final = "d"
    """The message becomes a dead letter."""
    DROP: Final = "x"
    """The message is discarded, and does not become a dead letter."""
    AWAIT_TASK: Final = "t"
    """The consumer returns the message, which is redelivered when its task has ended."""
    TASK_FAILED: Final = "f"
    """Like DROP, but the message's session is told, as it is of a dead letter."""
    RUN_ALONE: Final = "s"
    """The consumer starts to handle a message in isolation.

    This is done for a message that is suspected of crashing workers.
    """
    RUN_SHARED: Final = "g"
    """The consumer handles a message that is a suspect, while other suspects run too."""


class RECEIVE_MODE:
    """The flags that a consumer may append to the `join` argument of `bus/ack_and_receive`."""

    PREFETCH: Final = "p"
    """The consumer fetches messages before a handler is free for them."""


class SUSPICION:
    """Whether a message is suspected of crashing workers."""

    NONE: Final = "-"
    """The message is not suspected of causing crashes."""
    SUSPECT: Final = "s"
    """The message may have crashed a worker, so it must wait for its turn."""
    RUNS_ALONE: Final = "r"
    """A worker is handling the message in isolation, to see whether it causes a crash."""
    RUNS_SHARED: Final = "g"
    """A worker is handling the message beside other suspects."""
    CRASHED_ALONE: Final = "c"
    """The worker crashed even though it was handling this message in isolation."""


class BUS_CLEANUP:
    """The phase of `bus/cleanup`, which is the first letter of its cursor."""

    GROUPS: Final = "g"
    """The cleanup phase that removes abandoned consumer groups."""
    CHANNELS: Final = "c"
    """The cleanup phase that deletes unused channels, and the messages of removed groups."""
    END: Final = "e"
    """The last cleanup phase, which deletes the keys of removed consumer groups."""


class PARTICIPANT:
    """The state of a participant in a session. The same letters request a change to that state."""

    JOINED: Final = "j"
    """The participant reads the session and may speak."""
    INVITED: Final = "i"
    """The participant is invited and has a place reserved in the session, but has not joined."""
    LEFT: Final = "l"
    """The participant has left."""


class AGENT_KIND:
    """Where a registered agent runs."""

    HOSTED: Final = "w"
    """The agent runs in workers."""
    EXTERNAL: Final = "o"
    """The agent runs outside workers, and sends its own heartbeats."""


class BREAKER_FIELD:
    """The prefixes of fields of HASH `breaker:<subject>`."""

    BUCKET: Final = "b"
    """The prefix of the fields that hold a circuit breaker's call counts.

    The breaker's time window is split into ten buckets, whose fields are `b0` to `b9`.
    """
    TRIAL: Final = "@"
    """The prefix of the field that holds the deadline of a trial call.

    A trial call tests whether the circuit breaker can close again. Its token follows the prefix.
    """


class TOPOLOGY_FIELD:
    """The abbreviated field names in HASH `topology`."""

    VERSION: Final = "v"
    """The topology's version number, which grows with each change."""


class DELTA_FIELD:
    """The fields of an entry of STREAM `plan-deltas:<name>`."""

    DELTA: Final = "d"
    """The edits made to one copy of the plan. Empty in an entry that only wakes the readers."""
