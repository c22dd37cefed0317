"""All Redis keys, one function each, with their types.

All keys of a shard start with its root, `cq:{<namespace>.<shard>}:`. The braces are a hash tag: a
shard lives in one Redis Cluster slot, so one script may use all of its keys. The scripts build the
same names from KEYS[1], which is the root. Each function has the name of its key.
"""

from __future__ import annotations


def root(namespace: str, shard: int) -> str:
    """The prefix of every key of a shard."""
    return f"cq:{{{namespace}.{shard}}}:"


def task(root: str, task_id: str) -> str:
    """A task's record: STRING, see lua/lib/record.lua."""
    return f"{root}t:{task_id}"


def payload(root: str, task_id: str) -> str:
    """Arguments larger than 2 KiB: STRING, JSON."""
    return f"{root}p:{task_id}"


def ready_list(root: str, queue: str, line: str) -> str:
    """Ready tasks of one priority and route, and of one tenant if they have one: LIST."""
    return f"{root}ready:{queue}:{line}"


def fair(root: str, queue: str, line: str) -> str:
    """Tenants that take turns at a ready list, `<priority><route>~`: ZSET, scored by pass."""
    return f"{root}fair:{queue}:{line}"


def tenants(root: str) -> str:
    """Tenants and their weights: HASH."""
    return f"{root}tenants"


def weights(root: str, queue: str) -> str:
    """Weights of tenants for one queue, instead of the general ones: HASH."""
    return f"{root}weights:{queue}"


def tenant_starts(root: str) -> str:
    """How many tasks of each tenant were started: HASH."""
    return f"{root}tenant-starts"


def ready_index(root: str, queue: str) -> str:
    """The ready lists of a queue that hold tasks, ranked by their first task: ZSET."""
    return f"{root}ready-index:{queue}"


def queue(root: str, queue: str) -> str:
    """A queue's settings and counters: HASH."""
    return f"{root}queue:{queue}"


def queues(root: str) -> str:
    """Names of all queues ever used: SET."""
    return f"{root}queues"


def rq_outcome(root: str, task_id: str) -> str:
    """The outcome of an RQ job until its task has ended: STRING, see lua/rq/finish.lua."""
    return f"{root}rq-outcome:{task_id}"


def routes(root: str) -> str:
    """Queues and routes with requirements ever used: SET of `<queue> <route>`."""
    return f"{root}routes"


def due(root: str) -> str:
    """What is due when, such as delayed tasks and timeouts: ZSET, see lua/lib/promote.lua."""
    return f"{root}due"


def lease(root: str) -> str:
    """Claims: ZSET, member `id|fence`, score = when the lease ends, in milliseconds."""
    return f"{root}lease"


def fence(root: str) -> str:
    """The last fence given out: STRING."""
    return f"{root}fence"


def cancels(root: str) -> str:
    """Running tasks that are being cancelled: SET of ids."""
    return f"{root}cancels"


def dead(root: str) -> str:
    """Dead letters: ZSET, score = when, in milliseconds."""
    return f"{root}dead"


def ended(root: str) -> str:
    """Recently succeeded or cancelled tasks, newest first: LIST, capped."""
    return f"{root}ended"


def events(root: str) -> str:
    """The shard's events: STREAM, capped, see lua/lib/event.lua."""
    return f"{root}events"


def unique(root: str, digest: str) -> str:
    """The task that holds a unique key: STRING, its id."""
    return f"{root}unique:{digest}"


def marker(root: str, queue: str, route: str) -> str:
    """Markers that wake idle workers: ZSET, which they block on."""
    return f"{root}marker:{queue}:{route}"


def code_versions(root: str) -> str:
    """The versions of the code that workers have run recently: ZSET on shard 0, expires."""
    return f"{root}code-versions"


def reroute(root: str, code_version: str) -> str:
    """Scheduled tasks that workers of a code version may take at once: ZSET, expires."""
    return f"{root}reroute:{code_version}"


def space(root: str, queue: str) -> str:
    """Tokens that wake producers when a full queue has room: LIST, expires."""
    return f"{root}space:{queue}"


def claimant(root: str, name: str) -> str:
    """The last claims of a claimant, for repeated calls: STRING, expires."""
    return f"{root}claimant:{name}"


def workers(root: str) -> str:
    """Workers and their last heartbeats: ZSET, score in milliseconds."""
    return f"{root}workers"


def worker(root: str, name: str) -> str:
    """A worker's info: STRING, JSON, expires."""
    return f"{root}worker:{name}"


def inbox(root: str, name: str) -> str:
    """Commands for a worker: LIST of JSON, expires."""
    return f"{root}inbox:{name}"


def mailbox(root: str, name: str) -> str:
    """Ended tasks and flows that a client waits for: LIST, expires."""
    return f"{root}mailbox:{name}"


def log(root: str, task_id: str) -> str:
    """A task's log lines: LIST, capped, expires."""
    return f"{root}log:{task_id}"


def progress(root: str, task_id: str) -> str:
    """A task's progress: STRING, JSON, expires."""
    return f"{root}progress:{task_id}"


def checkpoint(root: str, task_id: str) -> str:
    """What a task keeps from one run to the next: HASH, see lua/lib/checkpoints.lua."""
    return f"{root}checkpoint:{task_id}"


def spawned(root: str, task_id: str) -> str:
    """The key and id of each task that a task has spawned: HASH, see lua/lib/spawn.lua."""
    return f"{root}spawned:{task_id}"


def needs(root: str, task_id: str) -> str:
    """Tasks whose records are kept for a task: LIST, see lua/lib/retention.lua."""
    return f"{root}needs:{task_id}"


def needed_by(root: str, task_id: str) -> str:
    """Tasks for which the record of a task is kept: ZSET, see lua/lib/retention.lua."""
    return f"{root}needed-by:{task_id}"


def children(root: str, task_id: str) -> str:
    """Edges from a task, or from a flow to its first tasks: LIST, see lua/lib/edge_rules.lua."""
    return f"{root}children:{task_id}"


def pending_parents(root: str, task_id: str) -> str:
    """What a task with several parents waits for: HASH, see lua/lib/edge_rules.lua."""
    return f"{root}pending-parents:{task_id}"


def signal_waiters(root: str, name: str) -> str:
    """Tasks that wait for a signal: ZSET of ids, score = since when, in microseconds."""
    return f"{root}signal-waiters:{name}"


def signal(root: str, name: str) -> str:
    """Signals that are kept for tasks that wait later: ZSET of their numbers, expires."""
    return f"{root}signal:{name}"


def signal_value(root: str, name: str, number: str) -> str:
    """The value of a kept signal: STRING, JSON, expires."""
    return f"{root}signal-value:{name}:{number}"


def answer_nonce(root: str, nonce: str) -> str:
    """An approval or signal that was handled, so that a repeat is ignored: STRING, expires."""
    return f"{root}answer-nonce:{nonce}"


def waited(root: str) -> str:
    """A write that a following WAIT waits for: STRING, expires."""
    return f"{root}waited"


def reclaim_grace(root: str) -> str:
    """No expired lease is reclaimed while this exists: STRING, expires."""
    return f"{root}reclaim-grace"


def meta(root: str) -> str:
    """The layout of the namespace: HASH, shard 0 only."""
    return f"{root}meta"


def epoch(root: str) -> str:
    """The highest epoch of a leader that was seen: STRING."""
    return f"{root}epoch"


def epoch_server(root: str) -> str:
    """The server that stored the epoch, by its run id and its last promotion: STRING."""
    return f"{root}epoch-server"


def leader(root: str) -> str:
    """The leader of the supervisors: STRING, expires; shard 0 only."""
    return f"{root}leader"


def handover(root: str) -> str:
    """A token that wakes a supervisor when the leader resigns: LIST, expires; shard 0 only."""
    return f"{root}handover"


def last_leader(root: str) -> str:
    """The last leader, and whether it resigned: STRING; shard 0 only."""
    return f"{root}last-leader"


def supervisors(root: str) -> str:
    """Supervisors and their last calls: ZSET, score in milliseconds; shard 0 only."""
    return f"{root}supervisors"


def supervisor(root: str, name: str) -> str:
    """A supervisor's info: STRING, JSON, expires; shard 0 only."""
    return f"{root}supervisor:{name}"


def event_nonce(root: str, nonce: str) -> str:
    """Events of the leader that were written already: STRING, expires."""
    return f"{root}event-nonce:{nonce}"


def report(root: str, part: str) -> str:
    """The last report of a service of the leader: STRING, JSON, expires; shard 0 only."""
    return f"{root}report:{part}"


def member_list(root: str) -> str:
    """The workers of the fleet: HASH, name to JSON; shard 0 only."""
    return f"{root}members"


def policy(root: str) -> str:
    """Operators' settings for the fleet: HASH; shard 0 only."""
    return f"{root}policy"


def store_binding(root: str) -> str:
    """The consensus store that elects the leaders, see lua/lib/store_binding.lua: HASH."""
    return f"{root}store-binding"


def agent_overrides(root: str) -> str:
    """A copy of the operators' overrides that a consensus store keeps: HASH; shard 0 only."""
    return f"{root}agent-overrides"


def read_only(root: str) -> str:
    """Exists while the fleet is read-only: STRING, who and why; may expire."""
    return f"{root}read-only"


def limits(root: str) -> str:
    """Limits that are set: HASH, name to text, see lua/lib/limit_slots.lua."""
    return f"{root}limits"


def pauses(root: str) -> str:
    """Limits under which nothing starts: ZSET, score = until when, in milliseconds."""
    return f"{root}pauses"


def slots(root: str, slot: str) -> str:
    """Tasks that hold a slot of a limit: ZSET of ids, score = birth in milliseconds."""
    return f"{root}slots:{slot}"


def bucket(root: str, slot: str) -> str:
    """When a limit's bucket is full again: STRING, microseconds, expires."""
    return f"{root}bucket:{slot}"


def window(root: str, slot: str) -> str:
    """The last starts under a sliding window: LIST, microseconds, capped, expires."""
    return f"{root}window:{slot}"


def spent(root: str, slot: str) -> str:
    """Units of a budget that are spent: STRING, expires with the period."""
    return f"{root}spent:{slot}"


def limit_waiting(root: str, slot: str) -> str:
    """Ready tasks that a limit does not let start yet: ZSET of entries of ready lists."""
    return f"{root}limit-waiting:{slot}"


def limit_remote(root: str, slot: str) -> str:
    """Tasks of other shards that a limit has refused: ZSET, expires; shard 0 only."""
    return f"{root}limit-remote:{slot}"


def limit_invited(root: str, slot: str) -> str:
    """Tasks for which a limit of several shards has reserved room: ZSET, expires."""
    return f"{root}limit-invited:{slot}"


def limit_refused(root: str, slot: str) -> str:
    """Exists when shard 0 has just refused a task for this limit: STRING, expires."""
    return f"{root}limit-refused:{slot}"


def holders_checked(root: str, task_id: str) -> str:
    """A task has checked that the holders of its limit still run: STRING, expires; shard 0 only."""
    return f"{root}holders-checked:{task_id}"


def permit(root: str, task_id: str) -> str:
    """The permission for a limited task of another shard to start: STRING; shard 0 only."""
    return f"{root}permit:{task_id}"


def permit_request(root: str, task_id: str) -> str:
    """A task's open request for a permit: STRING, expires, see lua/lib/shared_limits.lua."""
    return f"{root}permit-request:{task_id}"


def outbox(root: str, target: str) -> str:
    """Changes that another shard has to apply: ZSET, see lua/lib/outbox.lua."""
    return f"{root}outbox:{target}"


def remote_waits(root: str, task_id: str) -> str:
    """Tasks of other shards that a task waits for: HASH, see lua/lib/remote_waits.lua."""
    return f"{root}remote-waits:{task_id}"


def probed(root: str, visit: str) -> str:
    """Marks a task as visited by a search for cycles across shards: STRING, expires."""
    return f"{root}probed:{visit}"


def shed_nonce(root: str, nonce: str) -> str:
    """A call of shard/shed_task that has shed a task: STRING, expires."""
    return f"{root}shed-nonce:{nonce}"


def outboxes(root: str) -> str:
    """Shards for which the outbox has entries: SET."""
    return f"{root}outboxes"


def outbox_markers(root: str) -> str:
    """Wakes a worker to flush the outbox for another shard: ZSET."""
    return f"{root}outbox-markers"


def outbox_numbers(root: str) -> str:
    """The last outbox entry that was sent, and the last one applied from each shard: HASH."""
    return f"{root}outbox-numbers"


def limits_with_waiting(root: str) -> str:
    """Slots of limits that tasks wait for: SET."""
    return f"{root}limits-with-waiting"


def schedules(root: str) -> str:
    """Schedules and when each is next due: ZSET, score in milliseconds."""
    return f"{root}schedules"


def schedule(root: str, name: str) -> str:
    """A schedule and its last runs: HASH, see lua/work/set_schedule.lua."""
    return f"{root}schedule:{name}"


def spawners(root: str) -> str:
    """Fleets that `coordq fleet up` runs, and their last heartbeats: ZSET; shard 0 only."""
    return f"{root}spawners"


def spawner(root: str, name: str) -> str:
    """The worker groups of such a fleet: STRING, JSON, expires; shard 0 only."""
    return f"{root}spawner:{name}"


def flow(root: str, flow_id: str) -> str:
    """A flow's state and counters: HASH."""
    return f"{root}flow:{flow_id}"


def flow_ids(root: str, flow_id: str) -> str:
    """A flow's tasks in order: LIST of ids."""
    return f"{root}flow:{flow_id}:ids"


def flow_graph(root: str, flow_id: str) -> str:
    """A flow's steps and edges, for display: LIST of JSON."""
    return f"{root}flow:{flow_id}:graph"


def flows(root: str) -> str:
    """All flows and when each was created: ZSET, score in milliseconds."""
    return f"{root}flows"


def flows_open(root: str) -> str:
    """Flows that have not ended, and when each last changed: ZSET."""
    return f"{root}flows:open"


def flows_ended(root: str) -> str:
    """Flows to be deleted, and when: ZSET, score in milliseconds."""
    return f"{root}flows:ended"


def edge_progress(root: str) -> str:
    """Ended tasks whose edges are still being fired, and how far that is: HASH."""
    return f"{root}edge-progress"


def waiting(root: str) -> str:
    """Tasks without a flow that are waiting or suspended, and since when: ZSET."""
    return f"{root}waiting"


def task_durations(root: str) -> str:
    """Durations of tasks in flows and plans, by task name: HASH of <name>:n and <name>:ms."""
    return f"{root}task-durations"


def topology(root: str) -> str:
    """The topology of agents: HASH, see lua/topology/set.lua; shard 0 only."""
    return f"{root}topology"


def topology_history(root: str) -> str:
    """The last versions of the topology: LIST, capped; shard 0 only."""
    return f"{root}topology:past"


def breakers(root: str) -> str:
    """Subjects with a circuit breaker, and when each was last written: ZSET; shard 0 only."""
    return f"{root}breakers"


def breaker(root: str, subject: str) -> str:
    """A circuit breaker: HASH, see lua/lib/breaker.lua, may expire; shard 0 only."""
    return f"{root}breaker:{subject}"
