"""Builds the names of the Redis keys that Python uses. docs/reference/redis-keys.md lists all keys.

All keys of a shard start with its root, `cq:{<namespace>.<shard>}:`. The braces are a hash tag: a
shard lives in one Cluster hash slot, so one script may use all of its keys. The scripts build the
same names from KEYS[1], which is the root. Each docstring gives the key's content and Redis type.
"""

from __future__ import annotations


def root(namespace: str, shard: int | str) -> str:
    """Returns the prefix of all keys of a shard."""
    return f"cq:{{{namespace}.{shard}}}:"


def task(root: str, task_id: str) -> str:
    """The STRING that holds a task's record. See lua/tasks/lib/record.lua."""
    return f"{root}t:{task_id}"


def known_id(root: str, task_id: str) -> str:
    """The STRING by which Redis recognizes a task's ID. See lua/tasks/lib/given_id.lua."""
    return f"{root}known-id:{task_id}"


def payload(root: str, task_id: str) -> str:
    """The STRING that holds a task's arguments as JSON, if they are larger than 2 KiB."""
    return f"{root}p:{task_id}"


def outcome(root: str, task_id: str) -> str:
    """The STRING that holds a task's result or error as JSON, if larger than 2 KiB.

    See lua/tasks/lib/outcome.lua.
    """
    return f"{root}o:{task_id}"


def ready_list(root: str, queue: str, line: str) -> str:
    """The LIST of a queue's ready tasks with the same priority, name, required role and tenant.

    See lua/tasks/lib/ready_lists.lua.
    """
    return f"{root}ready:{queue}:{line}"


def fair(root: str, queue: str, line: str) -> str:
    """The ZSET of tenants that have ready tasks of one priority and route, in serving order.

    See lua/tasks/lib/tenant_fairness.lua.
    """
    return f"{root}fair:{queue}:{line}"


def ready_index(root: str, queue: str) -> str:
    """The ZSET that names a queue's non-empty lists of ready tasks, in serving order."""
    return f"{root}ready-index:{queue}"


def queue(root: str, queue: str) -> str:
    """The HASH that holds a queue's settings and counters."""
    return f"{root}queue:{queue}"


def queues(root: str) -> str:
    """The SET of all queue names. Unused queues are eventually removed."""
    return f"{root}queues"


def rq_outcome(root: str, task_id: str) -> str:
    """The STRING that holds an RQ job's outcome until the job's task has ended.

    See lua/rq/finish.lua.
    """
    return f"{root}rq-outcome:{task_id}"


def declaration(root: str, name: str) -> str:
    """The expiring HASH of the options that a task's handler declares.

    These options are applied to tasks that were enqueued without them.
    """
    return f"{root}declaration:{name}"


def names_to_sweep(root: str) -> str:
    """The SET of task names with newly declared options.

    A name stays in the set until those options have been applied to its existing tasks.
    """
    return f"{root}names-to-sweep"


def routes(root: str) -> str:
    """The ZSET of the roles and capabilities that ready tasks require, or did lately.

    Each member has the form `<queue> <task>@<required>`. See `lua/tasks/lib/routes.lua`.
    """
    return f"{root}routes"


def schedules(root: str) -> str:
    """The ZSET of schedules, scored by when each is next due, in milliseconds."""
    return f"{root}schedules"


def schedule_paused(root: str, name: str) -> str:
    """The expiring STRING that remembers that a deleted schedule had been paused.

    It is kept in case the schedule is declared again.
    """
    return f"{root}schedule-paused:{name}"


def due(root: str) -> str:
    """The ZSET of timers, such as task delays and timeouts. See lua/tasks/lib/promote.lua."""
    return f"{root}due"


def approvals(root: str) -> str:
    """The ZSET of the tasks that wait for an approval. All scores are 0."""
    return f"{root}approvals"


def lease(root: str) -> str:
    """The ZSET of claims, each as `<task ID>|<fencing token>`.

    The score stands for the claim's worker, or is the time at which the claim's own lease ends. See
    lua/tasks/lib/worker_lease.lua.
    """
    return f"{root}lease"


def worker_leases(root: str) -> str:
    """The ZSET of workers, scored by when the lease of each ends, in milliseconds."""
    return f"{root}worker-leases"


def fence(root: str) -> str:
    """The STRING that holds the most recently issued fencing token."""
    return f"{root}fence"


def cancels(root: str) -> str:
    """The SET of the IDs of running tasks that are being cancelled."""
    return f"{root}cancels"


def script_log(root: str) -> str:
    """The capped LIST of JSON log records from Lua scripts, which a worker or supervisor emits."""
    return f"{root}script-log"


def script_log_losses(root: str) -> str:
    """The capped ZSET that counts the items deleted to stay within a size limit.

    Each count is removed once it has been logged; see lua/lib/loss_log.lua.
    """
    return f"{root}script-log-losses"


def dead(root: str) -> str:
    """The ZSET of dead letters, scored by the time of failure in milliseconds."""
    return f"{root}dead"


def held(root: str) -> str:
    """The ZSET of held tasks, which wait for code that matches their journal.

    See lua/tasks/lib/hold.lua.
    """
    return f"{root}held"


def events(root: str) -> str:
    """The capped STREAM of the shard's events. See lua/lib/event.lua."""
    return f"{root}events"


def unique(root: str, digest: str) -> str:
    """The STRING with the ID of the task that holds a unique key."""
    return f"{root}unique:{digest}"


def earlier_call(root: str, digest: str) -> str:
    """The STRING with the ID of an unfinished task that a newer task must wait for.

    This happens if the newer task is enqueued with the same unique key, in the mode `keep-last`.
    See lua/tasks/lib/supersede.lua.
    """
    return f"{root}earlier-call:{digest}"


def wakeups(root: str) -> str:
    """The capped, expiring STREAM that wakes idle workers with many queues or task names.

    An idle worker normally blocks on one `marker` key per queue and route. A worker that would need
    too many such keys reads this stream and the event stream instead.
    """
    return f"{root}wakeups"


def marker(root: str, queue: str, route: str) -> str:
    """The ZSET that idle workers block on. Adding a member wakes one worker."""
    return f"{root}marker:{queue}:{route}"


def reservation(root: str, task_id: str) -> str:
    """The expiring STRING that names the process whose run cache holds a task's handler."""
    return f"{root}cached:{task_id}"


def reroute(root: str, taker: str) -> str:
    """The expiring ZSET of delayed tasks that `taker` may claim before they are due.

    This gives particular workers the first chance at a task. `taker` is the name of one process, or
    a code version, which means all workers with that version. See lua/tasks/lib/reroute.lua.
    """
    return f"{root}reroute:{taker}"


def claimant(root: str, name: str) -> str:
    """The STRING with the nonce and the claims of a claimant's last grant."""
    return f"{root}claimant:{name}"


def process_marker(root: str, process: str) -> str:
    """The ZSET that wakes a worker process when a task is reserved for that process.

    The key expires after 30 seconds.
    """
    return f"{root}process-marker:{process}"


def space(root: str, queue: str) -> str:
    """The expiring LIST whose entries wake waiting producers when a full queue has room again."""
    return f"{root}space:{queue}"


def crashes(root: str) -> str:
    """The capped ZSET on shard 0 of recently crashed processes, scored by time in milliseconds."""
    return f"{root}crashes"


def workers(root: str) -> str:
    """The ZSET of workers, scored by the time of their last heartbeat in milliseconds."""
    return f"{root}workers"


def worker(root: str, name: str) -> str:
    """The expiring STRING that describes a worker, as JSON."""
    return f"{root}worker:{name}"


def inbox(root: str, name: str) -> str:
    """The expiring LIST of commands sent to a worker, each encoded as JSON."""
    return f"{root}inbox:{name}"


def reply_list(root: str, name: str) -> str:
    """The expiring LIST that notifies a waiting client when its tasks or flows have ended."""
    return f"{root}reply-list:{name}"


def checkpoint(root: str, task_id: str) -> str:
    """The HASH that holds a task's saved checkpoint. See lua/tasks/lib/checkpoints.lua."""
    return f"{root}checkpoint:{task_id}"


def journal(root: str, task_id: str) -> str:
    """The HASH that holds a task's journal. See lua/journal/lib/entries.lua."""
    return f"{root}journal:{task_id}"


def output(root: str, task_id: str) -> str:
    """The STREAM that holds the output emitted by a task. See lua/tasks/emit.lua."""
    return f"{root}output:{task_id}"


def output_steps(root: str, task_id: str) -> str:
    """The HASH that says which of a task's steps have emitted output. See lua/tasks/emit.lua."""
    return f"{root}output-steps:{task_id}"


def output_wakeups(root: str, reader: str) -> str:
    """The STREAM with the IDs of the tasks that have news for one reader of output. It expires."""
    return f"{root}output-wakeups:{reader}"


def spawned(root: str, task_id: str) -> str:
    """The HASH that holds the key and ID of each child that a task has spawned.

    See lua/journal/lib/spawn.lua.
    """
    return f"{root}spawned:{task_id}"


def needed_by(root: str, task_id: str) -> str:
    """The ZSET of other tasks that may still read this task's record.

    They keep the record from expiring. See lua/tasks/lib/needs.lua.
    """
    return f"{root}needed-by:{task_id}"


def plan_drivers(root: str, name: str) -> str:
    """The SET of tasks that have run a plan and may still need its data.

    See lua/plans/lib/expiry.lua.
    """
    return f"{root}plan-drivers:{name}"


def minute_counts(root: str, hour: int | str) -> str:
    """The expiring STRING that counts task outcomes for each minute of an hour.

    See lua/tasks/lib/queue.lua.
    """
    return f"{root}minute-counts:{hour}"


def task_stats(root: str, period: str, number: int | str) -> str:
    """The expiring HASH that counts the attempts of each task name during one period.

    `period` is "m" for a minute or "h" for an hour. See lua/history/lib/writer.lua.
    """
    return f"{root}task-stats:{period}{number}"


def deploys(root: str) -> str:
    """The capped LIST that records the time and release of each recent deploy.

    See lua/history/add_deploy.lua.
    """
    return f"{root}deploys"


def log(root: str, task_id: str) -> str:
    """The capped, expiring LIST of a task's log lines."""
    return f"{root}log:{task_id}"


def blob_retention(root: str) -> str:
    """The STRING on each shard that says how many milliseconds blobs outlive their tasks."""
    return f"{root}blob-retention"


def catalog(root: str) -> str:
    """The HASH on shard 0 that lists the task names declared by workers, with their versions."""
    return f"{root}catalog"


def catalog_tasks(root: str, version: str) -> str:
    """The HASH on shard 0 that holds the task options declared by one version of an agent."""
    return f"{root}catalog-tasks:{version}"


def catalog_manifests(root: str) -> str:
    """The HASH on shard 0 that lists the task and schedule names of each running application.

    Each application is identified by a digest.
    """
    return f"{root}catalog-manifests"


def catalog_listeners(root: str) -> str:
    """The HASH on shard 0 that lists each agent's consumer groups and its workers' queues."""
    return f"{root}catalog-listeners"


def catalog_schemas(root: str, version: str) -> str:
    """The HASH on shard 0 with the task descriptions and schemas of one version of an agent."""
    return f"{root}catalog-schemas:{version}"


def tenants(root: str) -> str:
    """The HASH that maps each tenant to its weight."""
    return f"{root}tenants"


def put_backs(root: str, task_id: str) -> str:
    """The HASH that records why a task was requeued without using an attempt.

    It also counts how many times in a row that has happened.
    """
    return f"{root}put-backs:{task_id}"


def progress(root: str, task_id: str) -> str:
    """The expiring STRING that holds a task's progress, as JSON."""
    return f"{root}progress:{task_id}"


def children(root: str, task_id: str) -> str:
    """The LIST with one entry, called an *edge*, for each task that waits for this task.

    For a flow ID, the entries name the flow's first tasks. See lua/flows/lib/edge_rules.lua.
    """
    return f"{root}children:{task_id}"


def pending_parents(root: str, task_id: str) -> str:
    """The HASH that tracks a task's wait for several parents. See lua/flows/lib/edge_rules.lua."""
    return f"{root}pending-parents:{task_id}"


def signal_waiters(root: str, name: str) -> str:
    """The ZSET of the IDs of tasks that wait for a signal.

    The score is the time at which the wait began, in microseconds.
    """
    return f"{root}signal-waiters:{name}"


def meta(root: str) -> str:
    """The HASH that holds the namespace's schema version, shard count and durability state.

    See lua/durability/prepare_wait.lua.
    """
    return f"{root}meta"


def waited(root: str) -> str:
    """An expiring dummy STRING that is written just before Redis's WAIT command.

    WAIT covers only a connection's own writes, so it needs a write to wait for.
    """
    return f"{root}waited"


def handover(root: str) -> str:
    """The expiring LIST on shard 0 whose entry wakes a supervisor when the leader resigns."""
    return f"{root}handover"


def supervisors(root: str) -> str:
    """The ZSET on shard 0 of supervisors, scored by when each was last seen, in milliseconds."""
    return f"{root}supervisors"


def supervisor(root: str, name: str) -> str:
    """The expiring STRING on shard 0 that describes a supervisor, as JSON."""
    return f"{root}supervisor:{name}"


def member_list(root: str) -> str:
    """The HASH on shard 0 that lists the fleet's workers. It maps each name to a JSON record."""
    return f"{root}members"


def registers(root: str) -> str:
    """The ZSET on shard 0 that lists the register names, if Redis is the consensus store."""
    return f"{root}registers"


def policy(root: str) -> str:
    """The HASH on shard 0 that holds the fleet settings made by operators."""
    return f"{root}policy"


def agent_overrides(root: str) -> str:
    """The HASH on shard 0 that holds the agent settings overridden by operators.

    The values are copied from the consensus store.
    """
    return f"{root}agent-overrides"


def read_only(root: str) -> str:
    """The STRING that says who made the fleet read-only, and why.

    The key does not exist in normal operation, and may have an expiry.
    """
    return f"{root}read-only"


def step_permits(root: str, limiter: str) -> str:
    """The SET on shard 0 of a limiter's concurrency permits that are held by steps."""
    return f"{root}step-permits:{limiter}"


def limit_permits(root: str, limiter: str) -> str:
    """The ZSET of the IDs of tasks that hold a limiter's permits, scored by creation time."""
    return f"{root}permits:{limiter}"


def question_waits(root: str, resource: str) -> str:
    """The ZSET on shard 0 of listeners that hold `resource` while they wait for a reply.

    A resource is something that other handlers may need, such as one of a listener's slots.
    lua/bus/find_question_cycle.lua uses these keys to detect deadlocks.
    """
    return f"{root}bus:question-waits:{resource}"


def limit_waiting(root: str, limiter: str) -> str:
    """The ZSET of ready tasks that wait for one of a limiter's permits.

    See lua/tasks/lib/ready_lists.lua for the format of the members.
    """
    return f"{root}limit-waiting:{limiter}"


def limit_counters(root: str, limiter: str) -> list[str]:
    """The keys of a limiter's rate and quota counters. See lua/limits/lib/limit_state.lua."""
    return [f"{root}{kind}:{limiter}" for kind in ("bucket", "window", "spent")]


def limit_pauses(root: str) -> str:
    """The ZSET of paused limits and limiters, scored by the end of the pause in milliseconds."""
    return f"{root}pauses"


def limit_order(root: str, limiter: str) -> str:
    """The ZSET on shard 0 of unfinished task IDs, for a limiter that runs its tasks in order."""
    return f"{root}limit-order:{limiter}"


def limits(root: str) -> str:
    """The HASH that maps each limit's name to its definition."""
    return f"{root}limits"


def ordered_limits(root: str) -> str:
    """The SET of the names of limits that run their tasks in order."""
    return f"{root}ordered-limits"


def lifted_limits(root: str) -> str:
    """The SET of deleted limits, whose tasks run without them. A test runner adds "*" for all."""
    return f"{root}lifted-limits"


def limits_to_order(root: str) -> str:
    """The SET on shard 0 of limits that were just changed to run their tasks in order.

    A limit stays in this set until lua/limits/order_tasks.lua has sorted its existing tasks.
    """
    return f"{root}limits-to-order"


def outboxes(root: str) -> str:
    """The SET of other shards for which this shard has undelivered updates."""
    return f"{root}outboxes"


def outbox_markers(root: str) -> str:
    """The ZSET that wakes a worker to deliver this shard's pending updates to another shard."""
    return f"{root}outbox-markers"


def limits_with_waiting(root: str) -> str:
    """The SET of limiters that have waiting tasks."""
    return f"{root}limits-with-waiting"


def flow(root: str, flow_id: str) -> str:
    """The HASH that holds a flow's state and counters."""
    return f"{root}flow:{flow_id}"


def flow_ids(root: str, flow_id: str) -> str:
    """The LIST of a flow's task IDs, in order."""
    return f"{root}flow:{flow_id}:ids"


def flows_open(root: str) -> str:
    """The ZSET of unfinished flows, scored by when each last changed."""
    return f"{root}flows:open"


def edge_progress(root: str) -> str:
    """The HASH that tracks the progress of passing each ended task's outcome to its dependents."""
    return f"{root}edge-progress"


def waiting(root: str) -> str:
    """The ZSET of waiting or suspended tasks outside flows, scored by when the wait began."""
    return f"{root}waiting"


def task_durations(root: str) -> str:
    """The HASH that holds duration statistics for the tasks in flows and plans.

    For each task name, `<name>:n` is the number of tasks, and `<name>:ms` is their total duration.
    """
    return f"{root}task-durations"


def topology(root: str) -> str:
    """The HASH on shard 0 that holds the agents' topology. See lua/topology/set.lua."""
    return f"{root}topology"


def breakers(root: str) -> str:
    """The ZSET on shard 0 of circuit breaker names, scored by the time of the last update."""
    return f"{root}breakers"


def counters(root: str) -> str:
    """The HASH of metric counters for rare events, conflicts, verdicts and sessions."""
    return f"{root}counters"
