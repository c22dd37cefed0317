"""Defines the metrics that are read at each scrape.

Metrics that processes record as they run are in `base/metrics.py`. Only a metric's first label has
its cardinality limited, so a label with user-chosen values must come first.
"""

from __future__ import annotations

from typing import Final

from coordq.base.metrics import Labels, Metric

Sample = tuple[Metric, Labels, float]
"""A metric, the values of its labels, and its value."""

# -- Metrics of the current process ----------------------------------------------------------------

BUILD_INFO: Final = Metric("coordq_build_info", "Always 1; names the process.", "role", "version")
REDIS_UP: Final = Metric("coordq_redis_up", "1 if Redis answered during this scrape, else 0.")
LEADING: Final = Metric("coordq_supervisor_leading", "1 if this supervisor leads, else 0.")
WORKER_SLOTS: Final = Metric("coordq_worker_slots", "How many tasks this worker can run at once.")
WORKER_BUSY: Final = Metric("coordq_worker_busy_slots", "How many tasks this worker is running.")
WORKER_BUSY_TIME: Final = Metric(
    "coordq_worker_busy_seconds_total", "Time that handlers of tasks have run, in all slots."
)
WORKER_CPU: Final = Metric(
    "coordq_worker_cpu_seconds_total", "CPU time of this worker and its child processes."
)
WORKER_MEMORY: Final = Metric(
    "coordq_worker_resident_memory_bytes", "Memory of this worker and its child processes."
)

# -- Metrics of the fleet, which are read from Redis -----------------------------------------------

COLLECTOR_SUCCESS: Final = Metric(
    "coordq_collector_success", "1 if this part of the fleet's metrics was read.", "collector"
)
TASKS: Final = Metric("coordq_tasks", "Tasks that have not ended.", "queue", "state")
OLDEST_READY: Final = Metric(
    "coordq_oldest_ready_task_age_seconds",
    "How long the oldest task has been ready; 0 if the queue is paused.",
    "queue",
)
QUEUE_PAUSED: Final = Metric("coordq_queue_paused", "1 if the queue is paused, else 0.", "queue")
ENQUEUED: Final = Metric("coordq_tasks_enqueued_total", "Tasks that were enqueued.", "queue")
ENDED: Final = Metric(
    "coordq_tasks_ended_total", "Tasks that have ended; failed: as dead letters.", "queue", "state"
)
RETRIED: Final = Metric("coordq_tasks_retried_total", "Failed attempts with a retry.", "queue")
RECLAIMED: Final = Metric("coordq_tasks_reclaimed_total", "Leases that have expired.", "queue")
DEAD_LETTERS: Final = Metric("coordq_dead_letters", "Dead letters that are stored.", "kind")
HELD_TASKS: Final = Metric("coordq_held_tasks", "Tasks held because of a replay mismatch.")
FLOWS: Final = Metric("coordq_flows_running", "Flows that have not ended.")
SCHEDULE_DELAY: Final = Metric(
    "coordq_schedule_delay_seconds", "How long the most overdue schedule has been due."
)
PUBLISHED: Final = Metric("coordq_messages_published_total", "Messages stored.", "channel")
HANDLED: Final = Metric(
    "coordq_messages_handled_total", "Messages that all groups are done with.", "channel"
)
MESSAGE_BACKLOG: Final = Metric(
    "coordq_messages_pending", "Messages that a group has not acknowledged yet.", "channel"
)
CHANNEL_BLOCKED: Final = Metric(
    "coordq_channel_blocked", "1 if publishers wait for room in the channel, else 0.", "channel"
)
CHANNEL_FULL: Final = Metric(
    "coordq_channel_full",
    "1 from when the channel has no room until a fifth of its messages are gone, else 0.",
    "channel",
)
GROUP_LAG: Final = Metric(
    "coordq_consumer_group_lag", "Messages that the group has not finished.", "consumer_group"
)
GROUP_OLDEST: Final = Metric(
    "coordq_consumer_group_oldest_message_age_seconds",
    "Age of the group's oldest unfinished message; 0 if there is none.",
    "consumer_group",
)
SESSIONS: Final = Metric("coordq_sessions", "Open sessions.")
PARTICIPANTS: Final = Metric("coordq_session_participants", "Participants of open sessions.")
BREAKERS: Final = Metric("coordq_breakers", "Circuit breakers in each state.", "state")
BREAKER_CHANGES: Final = Metric(
    "coordq_breaker_changes_total", "How often a circuit breaker has entered a state.", "state"
)
WORKERS: Final = Metric("coordq_workers", "Live workers.", "state")
AGENTS: Final = Metric("coordq_agents", "Registered agents.", "state")
HAS_LEADER: Final = Metric("coordq_has_leader", "1 if a supervisor leads, else 0.")
ELECTIONS: Final = Metric("coordq_elections_total", "Leaders that were elected.")
ELECTION_TIME: Final = Metric(
    "coordq_election_seconds_total",
    "Time from the last sign of life of each leader until the next one was elected.",
)
PARTITIONS: Final = Metric("coordq_partitions_total", "Network partitions that were detected.")
PARTITIONED: Final = Metric("coordq_partitioned_zones", "Zones that are cut off now.")
READ_ONLY: Final = Metric("coordq_read_only", "1 if the fleet rejects new work, else 0.")
DEADLOCKS: Final = Metric(
    "coordq_deadlocks_broken_total", "Cycles of waits that were found and broken.", "kind"
)
EVENTS: Final = Metric("coordq_events_total", "Other events of the fleet.", "event")
DATA_LOSS: Final = Metric(
    "coordq_last_data_loss_timestamp_seconds",
    "When the last certain or possible loss of writes ended; 0 if none in seven days.",
    "kind",
)
DATA_LOSS_START: Final = Metric(
    "coordq_last_data_loss_start_timestamp_seconds",
    "When the last loss of writes began; 0 if Redis came back empty.",
    "kind",
)
DURABILITY: Final = Metric(
    "coordq_durability", "1 if durability is on, so that calls fail while Redis has no replica."
)
AWAITED_REPLICAS: Final = Metric(
    "coordq_redis_awaited_replicas", "Replicas that confirm calls, on the shard with the fewest."
)
REDIS_REPLICAS: Final = Metric(
    "coordq_redis_replicas", "Replicas that are known to keep up, at the primary with the fewest."
)
REDIS_MEMORY: Final = Metric(
    "coordq_redis_memory_used_bytes", "Memory that the server of a shard uses.", "shard"
)
REDIS_MAX_MEMORY: Final = Metric(
    "coordq_redis_memory_max_bytes", "A shard server's maxmemory; 0 means no limit.", "shard"
)
REDIS_MEMORY_PART: Final = Metric(
    "coordq_redis_memory_part_bytes",
    "An estimate of what takes the most memory, while Redis is over 80 % full.",
    "shard",
    "kind",
    "name",
)
VERDICTS: Final = Metric("coordq_verdicts_total", "Decisions of judges.", "group", "outcome")
JUDGE_VOTES: Final = Metric(
    "coordq_judge_votes_total", "How a judge took part in decisions.", "judge", "group", "vote"
)
JUDGE_MISCONDUCT: Final = Metric(
    "coordq_judge_misconduct_total",
    "Decisions in which a judge signed two different answers, or sent something forged.",
    *("judge", "group", "kind"),
)
PLAN_CONFLICTS: Final = Metric("coordq_plan_conflicts_total", "Conflicts in shared plans.", "kind")
MEMORY_ENTRIES: Final = Metric("coordq_memory_entries", "Entries of the agents' memory.", "tier")
