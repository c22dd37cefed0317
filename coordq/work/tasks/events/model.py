"""Events of tasks, workers and the fleet, read from the streams of all shards."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from coordq.base.json_fields import parse_object
from coordq.base.untrusted_data import READ_ERRORS, log_unreadable
from coordq.engine.call import Call

EVENTS = (
    "ready",
    "scheduled",
    "running",
    "progress",
    "succeeded",
    "failed",
    "cancelled",
    "cancelling",
    "retrying",
    "snoozed",
    "rerouted",
    "released",
    "crashed",
    "lease-expired",
    "requeued",
    "replaced",
    "stale-outcome",
    "worker-stalled",
    # tasks that wait for other tasks, a person, a signal or a time
    "waiting",
    "unblocked",
    "skipped",
    "suspended",
    "resumed",
    "approved",
    "rejected",
    "waiting-for-limit",
    "limit-slots-released",
    # flows; subject: the flow's id
    "flow-started",
    "flow-tasks-added",
    "flow-ended",
    "flow-retried",
    "flow-stuck",
    # written by the leader; subject: a supervisor, worker, zone or schedule; fence: its epoch
    "leader-elected",
    "leader-resigned",
    "worker-joined",
    "worker-left",
    "worker-suspect",
    "worker-cut-off",
    "worker-healthy",
    "worker-flapping",
    "worker-dead",
    "worker-rejoined",
    "partition-detected",
    "redis-outage",
    "leader-isolated",
    "partition-healed",
    "read-only",
    "writable",
    "worker-forgotten",
    "repaired",
    "schedule-fired",
    "schedule-skipped",
    # agents
    "agent-registered",
    "agent-updated",
    "agent-left",
    "stand-in",
    "stand-in-ended",
    # the topology (subject: "topology") and circuit breakers (subject: what is called)
    "topology-changed",
    "breaker-opened",
    "breaker-half-open",
    "breaker-closed",
    # the spawner of a fleet; subject: a group or worker
    "process-started",
    "process-exited",
    "group-scaled",
    "restart-limit-reached",
    # the bus; subject: a consumer group
    "bus-group-dropped",
    "bus-order-gap",
    # shared plans; subject: the plan
    "plan-diverged",
    "plan-conflicts-frequent",
)
"""All kinds of events.

`replaced`: a waiting task got the arguments of another one with its unique key. `stale-outcome`: an
outcome was refused, since its fence (the detail) was no longer the task's. `skipped`: a condition,
or the way its parents ended, excluded a task. `progress` is only written while a group of the bus
subscribes to it."""


@dataclass(frozen=True, slots=True)
class Event:
    """One event."""

    at: str
    """Its position in the stream, `<ms>-<number>`; several events may share one."""
    shard: int
    subject: str
    """The id of a task or flow, or the name of a worker, agent, schedule or another thing."""
    kind: str
    version: int
    fence: int
    queue: str
    name: str
    detail: str
    """running: the worker. failed: the reason. retrying, snoozed: the delay in ms. crashed,
        lease-expired, released: the old fence and worker. progress: the progress, as JSON."""

    @property
    def ms(self) -> int:
        """When, in milliseconds since 1970, by Redis's clock."""
        return int(self.at.partition("-")[0])

    def to_json(self) -> dict[str, Any]:
        """As plain JSON, with the names that events have as messages of the bus."""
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
    """The events in one stream entry, in order; lua/lib/event.lua describes its format."""
    try:
        yield from _read_entry(shard, entry)
    except READ_ERRORS as error:
        log_unreadable("event", entry[0], error)


def _read_entry(shard: int, entry: Any) -> Iterator[Event]:
    at, fields = entry[0].decode(), entry[1]
    head, _, items = fields[1].decode(errors="replace").rpartition("\n")
    parts = head.split(" ", 3)
    if fields[0] != b"e" or len(parts) != 4:  # noqa: PLR2004 - not written by coordq
        return
    kind, queue, name, detail = parts
    subject = ""
    for item in items.split(" "):
        words = item.split(",")
        subject = subject[:-2] + words[0][1:] if words[0].startswith("+") else words[0]
        version, fence = (int(words[1]), int(words[2])) if len(words) > 2 else (1, 0)  # noqa: PLR2004
        yield Event(at, shard, subject, kind, version, fence, queue, name, detail)


def add_event(shard: int, subject: str, kind: str, detail: str = "") -> Call[str]:
    """Write an event that belongs to no change of a task."""
    line = " ".join(detail.splitlines())
    return Call("tasks/add_event", shard, (subject, kind, line), lambda reply: reply.decode())
