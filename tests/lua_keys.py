"""The Redis keys that only Lua scripts use, for tests and for the table of keys in the docs.

Keys that the Python code uses have a function in `coordq.engine.keys` or a module beside it.
"""

from __future__ import annotations

import re

LUA_KEYS = {
    "a2a:message:<digest>": (
        "The task that an A2A message created, to detect duplicates: STRING, expires."
    ),
    "a2a:tasks:<digest>": "The tasks that an A2A caller has sent to one agent: ZSET, expires.",
    "agent-counts:<source>": (
        "The counts that a worker or claim has already added to the agent totals: "
        "HASH, expires; shard 0 only."
    ),
    "agent-totals:updated": "When the totals of each agent last grew: ZSET, capped; shard 0 only.",
    "agent-workers": (
        "Which workers host an agent: ZSET of `<agent> <worker>`, all scores 0; shard 0 only."
    ),
    "agents:moved": (
        "The revision in which each agent last changed, or was deleted: ZSET; shard 0 only."
    ),
    "agents:revision": "The registry's current revision: STRING, in microseconds; shard 0 only.",
    "answer-nonce:<nonce>": (
        "An approval or signal that was handled, so that a repeat is ignored: STRING, expires."
    ),
    "routes-version": "A number that grows with each change of `routes`: STRING.",
    "spare-arguments:<seconds>": (
        "Tasks whose arguments may be deleted to free memory: STREAM, expires."
    ),
    "spare-journals:<seconds>": (
        "Tasks whose journal and output may be deleted to free memory: STREAM, expires."
    ),
    "spare-postponed:<seconds>": (
        "Tasks whose journal and output were spared for an unfinished task: STREAM, expires."
    ),
    "spare-results:<seconds>": "Tasks whose result of None may expire early: STREAM, expires.",
    "job-logs:written": "The bytes that jobs have logged, in up to a day: STRING, expires.",
    "job-logs-deleted": "The time of the latest write to any deleted log of a job: STRING.",
    "kept-results": "Pages of results that stay for a day: LIST, see tasks/lib/keep_results.",
    "kept-results:bytes": "The size of the results in `kept-results`: STRING, expires.",
    "kept-results:page": "The newest results that stay for a day: STRING, expires.",
    "short-of-memory": "Exists if Redis was recently above `FILL_LEVEL.HISTORY`: STRING, expires.",
    "spare-cursor:<kind>": "The position of the scan for stale `spare-*` entries: STRING, expires.",
    "bills:<kind>:sizes": "The estimated bytes of each bill, and of all: HASH, expires.",
    "run-totals:<run>": "What a run has last reported as spent: HASH, expires.",
    "blob-counts": "How many large values each task has in the blob store: HASH.",
    "blob-holds": "How long to keep each large value whose task does not exist: HASH.",
    "blob-origins": "The job and tenant of each large value, for an erase: HASH, by blob.",
    "blob-owners": "Tasks that received large arguments from a later enqueue: HASH, by blob.",
    "blobs": "Names of the large values in the blob store: ZSET, scored by the next check.",
    "blobs-purged": "Purged tasks whose large values skip the retention period: SET.",
    "breaker:<subject>": (
        "A circuit breaker: HASH, see lua/breakers/lib/breaker.lua, may expire; shard 0 only."
    ),
    "filling-keys": (
        "Claimed tasks whose limit keys, possibly ordered, are still being computed: ZSET; expires."
    ),
    "idle:<peers>": (
        "The idle worker processes that serve the same queues and routes: ZSET for 30 s."
    ),
    "last-call:<digest>": (
        "The latest task of a unique key whose last enqueue wins, while it can still run: "
        "STRING, the task ID."
    ),
    "newest-call:<digest>": (
        "The ID of the newest call of a unique key whose last enqueue wins, so that Redis can drop "
        "an older call from Django's outbox: STRING, expires."
    ),
    "remote-request:<id>": (
        "A token bucket request from a waiting task on another shard: STRING, expires."
    ),
    "remote-tenant:<id>": (
        "The tenant of a task on another shard that waits for a limit: STRING, expires."
    ),
    "replaced:<id>": "The task that an enqueue replaced, kept for retried calls: STRING, expires.",
    "bucket:<limiter>": "When a limit's bucket is full again: STRING, microseconds, expires.",
    "bus:call-nonce:<nonce>": (
        "A call's reply, returned again if the call is retried: STRING, expires."
    ),
    "bus:capacities": "Capacities of channels and patterns: HASH of `<entries> <bytes>`.",
    "bus:ch:<channel>": "A channel's counters and capacity: HASH, see lua/bus/lib/channel.lua.",
    "bus:channel-groups:<channel>": (
        "The groups of a channel: HASH of group to +, or - while it is being removed."
    ),
    "bus:consumer-extended:<consumer>": (
        "When a worker last extended all messages of a blocked child: STRING, expires."
    ),
    "bus:consumer-heartbeats": (
        "The time of each consumer's last call, for all groups: ZSET, score in milliseconds."
    ),
    "bus:consumers:<group>": "Consumers of a group and when each joined: HASH.",
    "bus:deferred:<group>|<route>": (
        "Messages that wait for one listener: ZSET, expires, see lua/bus/lib/listener_delivery.lua."
    ),
    "bus:delivery-log": (
        "The groups that the newest messages went to, and those that dropped them: STRING, expires."
    ),
    "bus:delivery-log:older": (
        "Earlier pages of the delivery log: STREAM, capped, expires, see bus/lib/delivery_log."
    ),
    "bus:delivery-notes:<group>": (
        "The crash counts and listener routes of a group's messages: HASH, expires."
    ),
    "bus:exclusive-consumer:<group>": (
        "The only consumer of a group, for causal order: STRING, expires."
    ),
    "bus:explicit-settings": (
        "Each group's explicit settings, which listeners do not overwrite: HASH."
    ),
    "bus:group-members:<group>|<version>": (
        "The workers that run a version of a group: ZSET, score = expiry time, expires."
    ),
    "bus:group-versions:<group>": (
        "A group's settings and listeners in each version of the code: HASH, expires."
    ),
    "bus:successor:<group>": "The new group of a renamed listener: STRING, expires.",
    "bus:last-receive:<consumer>": (
        "The messages that a consumer last received, kept for retried calls: STRING, expires."
    ),
    "bus:listener-nonces:<owner>": (
        "The messages that a listener published for one message, to avoid duplicates: "
        "HASH, expires."
    ),
    "bus:participants:<session_id>": (
        "The participants of a session: HASH of name to `<state> <at> <nth> <role>`."
    ),
    "bus:pattern-index": (
        "The patterns of groups and capacities, sorted: ZSET, see lua/bus/lib/pattern_index.lua."
    ),
    "bus:patterns": "The topic patterns that each group subscribes to: HASH.",
    "bus:pending-acks:<channel>": (
        "How many groups have not acknowledged an entry: HASH, for entries of several groups."
    ),
    "bus:removed-groups": (
        "Removed groups whose messages are not all dropped yet: HASH, group to reason."
    ),
    "bus:room-waits:<channel>": (
        "The full channels for which the listeners of a channel wait: ZSET, expires."
    ),
    "bus:session:<session_id>": "A session: HASH, see lua/sessions/lib/session.lua.",
    "bus:sessions": "Sessions and when each last changed: ZSET, score in milliseconds.",
    "bus:sessions:due": (
        "Sessions and when each has to be closed or deleted: ZSET, score in milliseconds."
    ),
    "bus:sessions:of:<name>": "The open sessions of a participant: ZSET, score in milliseconds.",
    "bus:turn-nonces:<session_id>": (
        "Turns by the nonces of their calls: HASH of nonce to `<turn> <message>`."
    ),
    "bus:version": "A counter that grows when a group or a capacity changes: STRING.",
    "budget:<task_id>": "What a task has spent, and its budget: HASH, see limits/lib/budget.",
    "blocked-claim:<task_id>": "The last claim of an item that was blocked: STRING, expires.",
    "output-readers:<task_id>": "The clients that wait for a quiet task to emit: SET, expires.",
    "known-id:<task_id>": (
        "Remembers a caller-supplied task ID for a day longer than the task's record, or an ID "
        "that may be sent again from Django's outbox: STRING, expires."
    ),
    "gone": "Exists while any `gone:<second>` key exists: STRING, expires.",
    "gone:<second>": (
        "Tasks deleted soon after they ended, to recognize retried enqueues: HASH, expires."
    ),
    "log-nonce:<task_id>": "The last call that appended to a task's log: STRING, expires.",
    "receipt:<nonce>": "A call's reply, returned again if the call is retried: STRING, expires.",
    "catalog-agent:<name>": "The versions of an agent in the catalog: SET on shard 0.",
    "catalog-applications": "The running applications, in the order they started: ZSET on shard 0.",
    "catalog-sequence": "How many applications have been registered: STRING on shard 0.",
    "catalog-versions": "The versions of all agents, by when they were started: ZSET on shard 0.",
    "catalog-workers:<version>": "The workers that run a version of an agent: SET on shard 0.",
    "claim-passed:<name>": (
        "Records that a worker left a task to other workers and woke them: "
        "STRING for 20 s, on each shard."
    ),
    "claim-preference": (
        "Which workers give other workers the first chance at new tasks: "
        "HASH for 10 s, on each shard."
    ),
    "claimant:<name>": (
        "A claimant's last claims, returned again if the call is retried: STRING, expires."
    ),
    "code-versions": (
        "The versions of the code that workers have run recently: ZSET on shard 0, expires."
    ),
    "earlier-runs:<id>": "The errors and the cost of an unfinished task or a dead letter: STRING.",
    "releases": "The latest release of each set of agents: HASH, capped; shard 0 only.",
    "task-history": "The newest page of the history of ended tasks: STRING, expires.",
    "task-history:<number>": "An older page of the history: STRING, expires.",
    "task-history:pages": "The older pages, by the time of their last task: ZSET, expires.",
    "task-history:revoked": (
        "History entries that are obsolete because their task ran again: ZSET, expires."
    ),
    "task-history:settings": "The bounds of the history, if they were changed: HASH.",
    "task-history:totals": "How many tasks and bytes the older pages have: HASH, expires.",
    "epoch": "The highest epoch of a leader that was seen: STRING.",
    "epoch-server": (
        "The server that stored the epoch, by its run ID and its last promotion: STRING."
    ),
    "event-nonce:<nonce>": "Calls that a circuit breaker has counted already: STRING, expires.",
    "agent-owner:<name>": "The MCP client that acts as this agent: STRING, expires; shard 0.",
    "outage": "The last silence of all workers and the leader: HASH, on each shard.",
    "staged-edges:<staged_id>:<id>": "Edges to nodes that are still being added: LIST.",
    "cycle-search:<id><origin_id>": "The tasks that a long search for a cycle has reached: HASH.",
    "cycle-search:<id><origin_id>:next": (
        "The tasks whose children a cycle search has not visited yet: LIST."
    ),
    "flow:<flow_id>:graph": "A flow's nodes and edges: LIST of JSON, or `@<staged_id><page>`.",
    "flows": "All flows and when each was created: ZSET, score in milliseconds.",
    "flows:staged": "Large additions to flows that are not part of their flow yet: SET.",
    "flows:ended": "Flows to be deleted, and when: ZSET, score in milliseconds.",
    "holders-checked:<task_id>": (
        "A task has checked that the holders of its limit still run: STRING, expires; shard 0 only."
    ),
    "http:idempotency:<digest>": "The task of a caller's Idempotency-Key: STRING, expires.",
    "last-leader": "The last leader, and whether it resigned: STRING; shard 0 only.",
    "leader-seen": "The last time that the fleet had a leader: STRING, milliseconds; shard 0 only.",
    "bus:progress-groups": "The groups that subscribe to `task.progress`: SET.",
    "leader": "The leader of the supervisors: STRING, expires; shard 0 only.",
    "limit-invited:<limiter>": (
        "Tasks for which a cross-shard limit has reserved a permit: ZSET, expires."
    ),
    "limit-refused:<limiter>": (
        "Exists if shard 0 recently denied a task a permit for this limiter: STRING, expires."
    ),
    "limit-remote:<limiter>": (
        "Tasks on other shards that were denied a permit: ZSET, expires; shard 0 only."
    ),
    "limits": "Limits that are set: HASH, name to definition, see lua/limits/lib/limit_state.lua.",
    "memory:changes": "IDs of memory entries that changed: STREAM, capped.",
    "memory:earlier": "Superseded memory entries: ZSET of `<successor> <id>`, all scores 0.",
    "memory:entry:<entry_id>": (
        "The text and the vector of a memory entry: HASH; expires if the entry is hot."
    ),
    "memory:hot": "Hot memory entries: ZSET, score = when they expire, in milliseconds.",
    "memory:indexed": "Memory entries whose text is in Redis: ZSET, all scores 0.",
    "memory:nonces": "Recent calls to the memory, so that a repeat has no effect: ZSET, capped.",
    "memory:plan-snapshots": (
        "The snapshots of plans in the memory: ZSET of `<entry> <plan> <bytes>` in order, capped."
    ),
    "memory:warm": "Warm memory entries: ZSET, score = the last add or use, in microseconds.",
    "marks": (
        "Timestamps that prove data loss if they disappear: "
        "ZSET, capped, see engine/check_data_loss."
    ),
    "marks:server": "The server that wrote the last mark, and its clock jumps: HASH.",
    "server-info": "A copy of INFO, if the server does not let scripts call it: STRING, expires.",
    "marks:snapshots": "The last request for a snapshot: HASH, see engine/take_snapshot_turn.",
    "change": "Never exists; see lib/count_change.",
    "data-losses": "The periods in which writes were lost: LIST, capped, expires.",
    "needs:<task_id>": (
        "Tasks whose records are kept because this task needs them: LIST, see tasks/lib/needs."
    ),
    "offline-agents": "When each offline agent went offline: HASH; shard 0 only.",
    "outbox-numbers": (
        "The last outbox entry that was sent, and the last one applied from each shard: HASH."
    ),
    "outbox:<target>": "Changes that another shard has to apply: ZSET, see shards/lib/outbox.",
    "owned-counts:<name>": "How many dead letters each group, queue or tenant has: ZSET.",
    "owned-ids:<name>": "The owner of each dead letter: HASH.",
    "owned:<name>": "Up to 10,000 dead letters by owner and age: ZSET, see lib/owner_index.",
    "pauses": "Paused limits: ZSET, score = expiry time, in milliseconds.",
    "permit-request:<task_id>": (
        "A task's open request for a permit: STRING, expires, see lua/limits/lib/shared_limits.lua."
    ),
    "permit:<task_id>": (
        "The permit that lets a limited task on another shard start: STRING; shard 0 only."
    ),
    "plan-conflict-ids:<name>": (
        "The conflicts that were reported since the last trim: SET, capped."
    ),
    "plan-deleted-tasks:<plan_id>": "The tasks of a deleted plan, until they are freed: SET.",
    "plan-deleted:<plan_id>": (
        "Marks a plan as deleted, so that no replica restores it: STRING, expires."
    ),
    "plan-item-removed:<incarnation>:<item>": (
        "Marks an item that had a task as removed from its plan: STRING, expires after a day."
    ),
    "plan-old-conflict-ids:<name>": "The conflicts that were reported before the last trim: SET.",
    "plan-tasks:<name>": "The tasks whose results are deleted with their plan: SET.",
    "plans": "The names of the shard's plans: ZSET, in alphabetical order.",
    "plans:deleted": "The IDs of deleted plans whose results are still being freed: SET.",
    "plans:finished": "The plans that have run successfully: ZSET, score = when they may expire.",
    "probed:<visit>": (
        "Marks a task as visited by a search for cycles across shards: STRING, expires."
    ),
    "reclaim-grace": "No expired lease is reclaimed while this exists: STRING, expires.",
    "recorder:cursors": (
        "The last event of each shard that the leader has recorded: HASH; shard 0 only."
    ),
    "recorder:settings": (
        "The rules for events in memory, and the head start of better agents: HASH; shard 0 only."
    ),
    "register:<name>": (
        "A register of `client.consensus` without etcd: HASH, version and data; shard 0 only."
    ),
    "remote-waits:<task_id>": (
        "Tasks on other shards that a task waits for: HASH, see lua/shards/lib/remote_waits.lua."
    ),
    "report:<part>": (
        "The last report from one of the leader's services: STRING, JSON, expires; shard 0 only."
    ),
    "sweep-position": "The position that lua/catalog/sweep.lua has reached: STRING, JSON.",
    "held-offers:<worker>": "The held tasks that a worker has yet to try: ZSET, expires.",
    "schedule-names": "The lists of schedules that live workers declare: HASH, by digest.",
    "schedule-revision": (
        "When `schedule-names` last changed: STRING, see lua/schedules/declare.lua."
    ),
    "schedule-workers:<digest>": (
        "The workers that declare one list of schedules, with their start times: ZSET."
    ),
    "schedule:<name>": "A schedule and its last runs: HASH, see lua/schedules/set.lua.",
    "unread-signals:<id>": "The unread signals that were sent to a task's unique key: HASH.",
    "failed-receiver:<digest>": (
        "The dead letter that holds a unique key's unread signals: STRING, the task ID."
    ),
    "signal-value:<name>:<number>": "The value of a kept signal: STRING, JSON, expires.",
    "signal:<name>": (
        "Signals that are kept for tasks that wait later: ZSET of their numbers, expires."
    ),
    "spawner:<name>": (
        "The worker groups of one `coordq fleet up` process: STRING, JSON, expires; shard 0 only."
    ),
    "spawners": (
        "Fleets that `coordq fleet up` runs, and their last heartbeats: ZSET; shard 0 only."
    ),
    "spent:<limiter>": "How much of a quota has been used: STRING, expires; see limits/lib/quota.",
    "step-invitations:<process>": (
        "Waiting steps that should request their permits again: SET, expires; shard 0 only."
    ),
    "step-queue:<limiter>": "The steps that wait for a limit: ZSET, best first; shard 0 only.",
    "step-turn:<id>": (
        "Whether a task is parked until a step gets its permits, or may ask again: STRING, expires."
    ),
    "step:<name>": "A limited step that waits or runs: STRING, JSON; see limits/lib/step_limits.",
    "waiting-steps:<id>": "The steps of a task that wait for a limit: HASH; shard 0 only.",
    "store-binding": (
        "The consensus store that elects the leaders, see supervisor/lib/election_mode: HASH."
    ),
    "task-summaries:times": "The end times of up to 2,000 summarized tasks: ZSET; shard 0 only.",
    "tenant-starts": "How many tasks of each tenant were started: HASH.",
    "tenants-unused": "When each inactive tenant was first found inactive: HASH.",
    "topology:past": "The last versions of the topology: LIST, capped; shard 0 only.",
    "track-records:times": (
        "When each of up to 2,000 track records last changed: ZSET; shard 0 only."
    ),
    "weights:<queue>": "Tenant weights that override the general weights in one queue: HASH.",
    "window:<limiter>": (
        "The recent start times in a sliding window: LIST, microseconds, capped, expires."
    ),
    "worker-agents": (
        "Which agents a worker hosts: ZSET of `<worker> <agent>`, all scores 0; shard 0 only."
    ),
}


def lua_key(root: str, pattern: str, *words: object) -> str:
    """The key of a shard, with one of `words` in place of each `<name>` in its pattern."""
    assert pattern in LUA_KEYS
    assert pattern.count("<") == len(words)
    return root + re.sub(r"<\w+>", "{}", pattern).format(*words)
