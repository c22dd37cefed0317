"""A worker's *info*: the status that it sends with its heartbeats, and the one reader of it.

The names of the fields are the keys of the stored JSON. Any client or version of coordq may have
written that JSON, so a field that is missing or invalid gets its default.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any

from coordq.base.durations import format_duration
from coordq.base.json_fields import JSONFields, parse_object
from coordq.base.untrusted_data import read_fields
from coordq.work.tasks.calls.claim import can_serve


class _OmitsNone(JSONFields):
    __slots__ = ()

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, without the fields that are None."""
        return {name: value for name, value in super().to_json().items() if value is not None}


@dataclass(frozen=True, slots=True)
class AgentInfo(JSONFields):
    """An agent that is defined in a worker's code."""

    name: str
    role: str = ""
    capabilities: list[str] = field(default_factory=list)
    tasks: list[str] = field(default_factory=list)

    def can_run(self, route: str) -> bool:
        """Returns whether this agent can run the tasks of a route (task name and requirements)."""
        return can_serve(route, self.tasks, self.role, self.capabilities, agent=self.name)


@dataclass(frozen=True, slots=True)
class AgentCounts(JSONFields):
    """The runs of one agent in a worker."""

    succeeded: int = 0
    failed: int = 0
    worked_ms: int = 0
    """The total duration of the finished runs."""
    running: int = 0

    def __add__(self, other: AgentCounts) -> AgentCounts:
        return AgentCounts(
            self.succeeded + other.succeeded,
            self.failed + other.failed,
            self.worked_ms + other.worked_ms,
            self.running + other.running,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildInfo(_OmitsNone):
    """The status of one child process of a worker."""

    index: int = 0
    generation: int = 0
    pid: int = 0
    state: str = "unknown"
    running: int = 0
    memory_bytes: int = 0
    stuck: list[str] | None = None
    """The IDs of the tasks that the child cannot stop."""
    neighbours: dict[str, str] | None = None
    """The other tasks and listeners in a child with stuck tasks, as {ID: name}."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerInfo(_OmitsNone):
    """The status that a worker sends with its heartbeats. Counters start when the worker starts."""

    worker: str = ""
    host: str = ""
    pid: int = 0
    state: str = "running"
    """One of running, draining or stalled."""
    zone: str = ""
    incarnation: int = 0
    """How many times the worker has joined the fleet, or 0 if unknown."""
    lost: int = 0
    """How many claims the worker has lost."""
    beat_ms: int = 0
    """The worker's heartbeat interval, or 0 if unknown."""
    lease_ms: int = 0
    drain_ms: int | None = None
    """How long a draining worker waits for its running tasks, or None if unknown."""
    labels: dict[str, str] = field(default_factory=dict)
    version: str = ""
    """The version of coordq."""
    started_ms: int = 0
    # `find_seeds` reads this key by name, because supervisors store it too.
    gossip: str | None = None
    """The worker's gossip address, if it has one."""
    health: str | None = None
    """The address of the worker's health port, if it has one."""
    concurrency: int = 0
    slots: int = 0
    processes: int = 0
    queues: list[str] = field(default_factory=list)
    agents: list[AgentInfo] = field(default_factory=list)
    """The worker's agents. The list is empty until the worker has loaded its code."""
    code_version: str | None = None
    """A hash of the worker's queues and tasks; "" while it loads its code, and None if unknown."""
    # lua/history/lib/runs.lua reads this key by name.
    release: str = ""
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    messages_running: int = 0
    messages_ended: int = 0
    held_ms: int = 0
    """The total time for which slots have held tasks."""
    worked_ms: int = 0
    """The total time for which handlers have run."""
    waits: list[int] = field(default_factory=list)
    """A histogram of how long tasks have waited."""
    runs: list[int] = field(default_factory=list)
    """A histogram of how long tasks have run."""
    parent_memory_bytes: int = 0
    by_agent: dict[str, AgentCounts] = field(default_factory=dict)
    children: list[ChildInfo] = field(default_factory=list)

    def describe_drain(self) -> str:
        """Says what the worker does when it is drained."""
        limit = "its drain timeout" if self.drain_ms is None else format_duration(self.drain_ms)
        return (
            "It takes no new tasks, and exits when the running ones have finished. "
            f"Tasks that still run after {limit} are interrupted, and start again."
        )


@dataclass(frozen=True, slots=True)
class WorkerView:
    """A live worker, as its heartbeats describe it."""

    name: str
    heartbeat_age_ms: int
    info: dict[str, Any]
    """The JSON that the worker sent, without the fields that have the wrong type."""
    typed_info: WorkerInfo
    """The fields of `info` as attributes, with defaults for the missing ones."""

    def to_json(self) -> dict[str, Any]:
        """Returns the worker's name, its heartbeat age and the fields of `info` as one dict."""
        return {"name": self.name, "heartbeat_age_ms": self.heartbeat_age_ms, **self.info}


def read_worker_info(text: bytes | str) -> WorkerInfo:
    """Parses a worker's info, using defaults for missing or invalid fields."""
    return WorkerInfo(**read_fields(WorkerInfo, parse_object(text)))


def read_worker(name: str, heartbeat_age_ms: int, text: bytes) -> WorkerView:
    """Parses a worker's info. The view also keeps the fields that only newer versions know."""
    stored = parse_object(text)
    valid = read_fields(WorkerInfo, stored)
    invalid = {known.name for known in fields(WorkerInfo)} - valid.keys()
    info = {key: value for key, value in stored.items() if key not in invalid}
    return WorkerView(name, heartbeat_age_ms, info, WorkerInfo(**valid))
