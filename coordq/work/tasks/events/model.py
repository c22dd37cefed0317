"""Events of tasks, workers and the fleet, read from the streams of all shards."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.json_fields import parse_object
from coordq.base.untrusted_data import READ_ERRORS, log_unreadable
from coordq.engine.call import Call, as_text
from coordq.engine.codes import ENTRY_FIELD

EVENTS = {
    "ready": "A task was enqueued, or became due, and waits for a worker.",
    "scheduled": "A task was enqueued for a later time.",
    "running": "A worker claimed a task. The detail names the worker.",
    "progress": "A task reported progress. It is only written while a consumer group subscribes.",
    "succeeded": "A task returned its result.",
    "failed": "A task became a dead letter. The detail is the reason.",
    "cancelled": "A task ended as cancelled.",
    "cancelling": "A task that runs, or may have to clean up, was asked to stop.",
    "continued": "A task continued as new, and is ready with other arguments.",
    "retrying": "An attempt failed. The detail is the delay in milliseconds.",
    "snoozed": "A task postponed itself. The detail is the delay in milliseconds.",
    "handed-over": "A task was left to the process that still has its run in memory.",
    "rerouted": "A task was offered to workers with another version of the code.",
    "held": "A worker could not continue the replay of a task. The detail is its release.",
    "passed-over": "A held task was resumed with `coordq resume`. The detail says by whom.",
    "released": "A worker released a task without finishing it.",
    "crashed": "The process that ran a task died.",
    "lease-expired": "A task was taken from a worker that had stopped renewing its lease.",
    "requeued": "A task was retried manually.",
    "replaced": "A waiting task got the arguments and options of a later call of its unique key.",
    "declared": (
        "A task that was enqueued before its declaration got its declared options. The detail names"
        " the options that came too late, such as a unique key."
    ),
    "stale-outcome": "An outcome was rejected because its worker no longer held the task.",
    "worker-stalled": "The event loop of a worker is blocked.",
    "child-crashed": "A child process of a worker died. The detail says how it exited.",
    "waiting": "A task was enqueued, and waits for the tasks that it depends on.",
    "unblocked": "The tasks that a task depends on have ended.",
    "skipped": "A condition, or the way in which its parents ended, excluded a task.",
    "suspended": "A task began to wait for other tasks, an approval, a signal or a time.",
    "resumed": "The wait of a suspended task ended.",
    "approved": "A task's request was approved.",
    "rejected": "A task's request was rejected.",
    "waiting-for-limit": "A rate limit, concurrency limit or quota holds a task back.",
    "limit-permits-released": "The permits that a task held in concurrency limits were freed.",
    "flow-started": "A flow was submitted.",
    "flow-tasks-added": "Tasks were added to a running flow.",
    "flow-ended": "A flow ended. The detail is its state.",
    "flow-retried": "A flow runs again, except for the nodes that succeeded.",
    "flow-stuck": "A flow cannot continue. The detail says why.",
    "leader-elected": "A supervisor became the leader.",
    "leader-resigned": "The leader stepped down.",
    "worker-joined": "A worker sent its first heartbeat.",
    "worker-left": "A worker shut down in an orderly way.",
    "worker-suspect": "The heartbeats of a worker are overdue.",
    "worker-cut-off": "A worker answers by gossip, but does not reach Redis.",
    "worker-healthy": "A suspected worker sent a heartbeat again.",
    "worker-flapping": "A worker was suspected several times, and was alive each time.",
    "worker-dead": "A worker was declared dead.",
    "worker-rejoined": "A worker came back after it had been declared dead or cut off.",
    "partition-detected": "So many workers fell silent together that a partition is likely.",
    "redis-outage": "Redis was unreachable, or another server took over.",
    "data-loss": "Redis has lost or evicted data. The detail is JSON: `since_ms` and `until_ms`.",
    "possible-data-loss": "Redis was restarted or replaced, or may evict. See `data-loss`.",
    "leader-isolated": "The leader was paused or cut off while workers sent heartbeats.",
    "partition-healed": "The workers behind a partition are back.",
    "read-only": "The fleet stopped accepting and starting tasks.",
    "writable": "The fleet is no longer read-only.",
    "worker-forgotten": "A worker was removed from the list of members.",
    "repaired": "The audit repaired inconsistent data.",
    "schedule-fired": "A schedule enqueued its task.",
    "schedule-skipped": "A schedule left out a run. The detail says why.",
    "agent-registered": "An agent joined the registry.",
    "agent-updated": "The profile of an agent changed.",
    "agent-left": "An agent left the registry.",
    "stand-in": "An agent began to stand in for another one.",
    "stand-in-ended": "An agent no longer stands in for another one.",
    "topology-changed": "The rules for which agent may send to which changed.",
    "breaker-opened": "A circuit breaker began to reject calls.",
    "breaker-half-open": "A circuit breaker lets trial calls through.",
    "breaker-closed": "A circuit breaker lets all calls through again.",
    "process-started": "`coordq fleet up` started a worker.",
    "process-exited": "A worker of `coordq fleet up` exited.",
    "group-scaled": "The size of a group of workers changed.",
    "restart-limit-reached": "The workers of a group exited too often to be restarted.",
    "bus-group-dropped": "An unused consumer group was removed.",
    "bus-order-gap": "A message was delivered without one that came causally before it.",
    "plan-diverged": "A replica of a shared plan differs from the others.",
    "plan-conflicts-frequent": "The edits of a shared plan conflict unusually often.",
}
"""All kinds of events, with their meanings."""
UNKNOWN_TENANT: Final = "_unknown"
"""The tenant reported for an event if the task's record, and so its real tenant, is gone.

It is used only in fleets that have tenants.
"""


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened to a task, a flow, a worker or the fleet."""

    at: str
    """The event's stream ID, `<ms>-<number>`. Several events may share the same ID."""
    shard: int
    subject: str
    """The id of a task or flow, or the name of a worker, agent, schedule or another thing."""
    kind: str
    version: int
    fence: int
    queue: str
    name: str
    detail: str
    """Extra information, depending on `kind`.

    - running: The worker.
    - failed: The reason.
    - retrying, snoozed: The delay in milliseconds.
    - crashed, lease-expired, released: The old fencing token and worker.
    - progress: The progress, as JSON.
    """

    @property
    def ms(self) -> int:
        """When the event happened, in milliseconds since 1970 by Redis's clock."""
        return int(self.at.partition("-")[0])

    def to_json(self) -> dict[str, Any]:
        """Returns the event as plain JSON, with the field names used for events on the bus."""
        return {
            "at": self.at,
            "ms": self.ms,
            "shard": self.shard,
            "id": self.subject,
            "event": self.kind,
            "version": self.version,
            "fence": self.fence,
            "queue": self.queue,
            "name": self.name,
            "detail": self.detail,
            **({"progress": parse_object(self.detail)} if self.kind == "progress" else {}),
        }


def read_entry(shard: int, entry: Any) -> Iterator[Event]:
    """Yields the events in one stream entry, in order; lua/lib/event.lua describes its format."""
    try:
        yield from _read_entry(shard, entry)
    except READ_ERRORS as error:
        log_unreadable("event", entry[0], error)


def _read_entry(shard: int, entry: Any) -> Iterator[Event]:
    entry_id, (field, value, *_) = as_text(entry)
    head, _, items = value.rpartition("\n")
    parts = head.split(" ", 3)
    if field != ENTRY_FIELD.EVENTS or len(parts) != 4:  # noqa: PLR2004 - foreign
        return
    kind, queue, name, detail = parts
    subject = ""
    for item in items.split(" "):
        written_id, *numbers = item.split(",")
        # "+xy" stands for the previous id, with "xy" as its last two characters.
        is_shortened = written_id.startswith("+")
        subject = subject[:-2] + written_id[1:] if is_shortened else written_id
        version = 1
        fence = 0
        if len(numbers) > 1:
            version, fence = map(int, numbers[:2])
        yield Event(entry_id, shard, subject, kind, version, fence, queue, name, detail)


def add_event(
    shard: int, subject: str, kind: str, detail: str = "", *, is_crash: bool = False
) -> Call[str]:
    """Writes an event that is not part of a task's state change.

    Args:
        is_crash: Whether the subject is a process that `coordq doctor` should report as crashed.
    """
    line = " ".join(detail.splitlines())
    args = (subject, kind, line, "1" if is_crash else "")
    return Call("tasks/add_event", shard, args, str)
