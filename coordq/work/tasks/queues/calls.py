"""Queues: their settings and counters, and statistics of the whole namespace."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from coordq.base.json_fields import JSONFields, parse_object
from coordq.base.names import check_name
from coordq.base.untrusted_data import check_shape, read_each, valid_fields
from coordq.engine.call import Call
from coordq.errors import InvalidOption, UnrecognizedData

LIMIT_MAX: Final = 2**53
RESUME_SHARE: Final = 0.8

_FLAGS: Final = ("paused", "strict_priority", "fair")
_SETTINGS: Final = ("max_backlog", "resume_at", "max_bytes")
_ARGUMENT_ORDER: Final = ("paused", "strict_priority", *_SETTINGS, "fair")
"""The settings in the order in which lua/tasks/set_queue_options.lua takes them."""


@dataclass(frozen=True, slots=True)
class Queue(JSONFields):
    """A queue at the moment when it was read; summed over shards."""

    name: str
    paused: bool
    strict_priority: bool
    """Whether priorities are strict; otherwise tasks of low priority rise with age."""
    fair: bool
    """Whether tenants take turns; otherwise the oldest task of a priority starts first."""
    max_backlog: int
    """With so many waiting tasks, producers wait or are refused. 0: no limit."""
    resume_at: int
    """With so few waiting tasks, waiting producers continue."""
    max_bytes: int
    """0: no limit."""
    ready: int
    scheduled: int
    running: int
    bytes: int
    """Size of the options and arguments of all waiting tasks."""
    enqueued: int
    succeeded: int
    failed: int
    cancelled: int
    retried: int
    reclaimed: int
    oldest_ready_ms: int | None
    """Age of the oldest ready task; None: nothing is ready."""

    @property
    def backlog(self) -> int:
        """Ready and scheduled tasks: the number that `max_backlog` limits."""
        return self.ready + self.scheduled


@dataclass(frozen=True, slots=True)
class WorkerView:
    """A live worker, as its heartbeats describe it."""

    name: str
    heartbeat_age_ms: int
    info: dict[str, Any]

    def to_json(self) -> dict[str, Any]:
        """Name, age of the last heartbeat, and what the worker reports about itself."""
        return {"name": self.name, "heartbeat_age_ms": self.heartbeat_age_ms, **self.info}


@dataclass(frozen=True, slots=True)
class NamespaceStats(JSONFields):
    """Statistics of a namespace; summed over shards."""

    queues: tuple[Queue, ...]
    running: int
    due: int
    """Scheduled tasks and running time limits."""
    dead_letters: int
    """Dead letters."""
    ended: int
    """Ended tasks that `coordq list` still shows."""
    workers: tuple[WorkerView, ...]


_INFO_SHAPES: Final[dict[str, Any]] = {
    **dict.fromkeys(("slots", "running", "concurrency", "processes", "succeeded", "failed"), int),
    "state": str,
    "queues": [str],
    "agents": list,
    "children": [dict],
}
_COUNTERS: Final = (
    "ready",
    "scheduled",
    "running",
    "bytes",
    "enqueued",
    "succeeded",
    "failed",
    "cancelled",
    "retried",
    "reclaimed",
)


def read_queue(name: str, flat_fields: list[bytes], oldest_ms: int) -> Queue:
    """Read the HASH of a queue. oldest_ms: -1 when nothing is ready."""
    fields = {flat_fields[at]: flat_fields[at + 1] for at in range(0, len(flat_fields), 2)}
    try:
        settings = [int(word) for word in fields.get(b"settings", b"0 0 0 0 0").split(b" ")]
        paused, strict, max_backlog, resume_at, max_bytes, *unfair = settings
        counters = {key: max(0, int(fields.get(key.encode(), b"0"))) for key in _COUNTERS}
        check_shape([*settings, *counters.values()], [int])
    except ValueError as error:
        raise UnrecognizedData(
            f"The HASH of queue {name!r} holds a field that coordq did not write: {error}. "
            "Remove it.",
            queue=name,
        ) from error
    return Queue(
        name=name,
        paused=paused == 1,
        strict_priority=strict == 1,
        fair=unfair != [1],
        max_backlog=max_backlog,
        resume_at=resume_at,
        max_bytes=max_bytes,
        **counters,
        oldest_ready_ms=None if oldest_ms < 0 else oldest_ms,
    )


def set_queue_options(
    shard: int, name: str, *, shards: int = 1, **settings: int | bool | None
) -> Call[Queue]:
    """Set options of a queue on one shard, by the names of its fields; None: leave it unchanged.

    The reply is this shard's part of the queue. Raises InvalidOption, InvalidInput (invalid-name).
    """
    check_name("queue", name)
    chosen = _checked(settings)
    args: tuple[str | int, ...] = (name, *(chosen.get(key, "") for key in _ARGUMENT_ORDER), shards)
    return Call("tasks/set_queue_options", shard, args, lambda flat: read_queue(name, flat, -1))


def _checked(settings: dict[str, int | bool | None]) -> dict[str, int]:
    chosen: dict[str, int] = {}
    for key, value in settings.items():
        if value is None:
            continue
        flag = isinstance(value, bool)
        if (
            not isinstance(value, int)
            or flag is not (key in _FLAGS)
            or value >= LIMIT_MAX
            or value < 0
        ):
            allowed = "use True or False" if key in _FLAGS else "use a whole number, 0 for no limit"
            raise InvalidOption(f"{key}={value!r}: {allowed}.", option=key)
        chosen[key] = int(value)
    limit, resume_at = chosen.get("max_backlog"), chosen.get("resume_at")
    if limit is not None and resume_at is None:
        chosen["resume_at"] = int(limit * RESUME_SHARE)
    elif resume_at is not None and limit and resume_at > limit:
        raise InvalidOption(
            f"resume_at={resume_at} is above max_backlog={limit}.", option="resume_at"
        )
    return chosen


def purge_queue(shard: int, name: str, *, limit: int = 500) -> Call[tuple[int, bool]]:
    """Cancel waiting tasks of a queue. The reply is how many, and whether to call again."""
    check_name("queue", name)
    return Call(
        "tasks/purge_queue", shard, (name, limit), lambda reply: (int(reply[0]), reply[1] == 1)
    )


def get_namespace_stats(shard: int, *, skip_unreadable: bool = False) -> Call[NamespaceStats]:
    """Statistics of one shard. A bad queue raises UnrecognizedData, or is logged and skipped."""
    return Call(
        "tasks/get_namespace_stats",
        shard,
        (),
        lambda reply: _read_stats(reply, skip=skip_unreadable),
    )


def _read_stats(reply: Any, *, skip: bool) -> NamespaceStats:
    queues, running, due, dead, done, workers, now_ms = reply
    names = [name.decode(errors="replace") for name in queues[::3]]
    rows = zip(names, queues[1::3], queues[2::3], strict=True)
    return NamespaceStats(
        tuple(read_each("queue", read_queue, rows) if skip else (read_queue(*row) for row in rows)),
        int(running),
        int(due),
        int(dead),
        int(done),
        tuple(
            WorkerView(
                workers[at].decode(errors="replace"),
                max(0, int(now_ms) - int(min(now_ms, max(0, float(workers[at + 1]))))),
                _read_info(workers[at + 2]),
            )
            for at in range(0, len(workers), 3)
        ),
    )


def _read_info(text: bytes) -> dict[str, Any]:
    """What a worker reports about itself, without the fields that are not valid."""
    return valid_fields(parse_object(text), _INFO_SHAPES)


def merge_queues(parts: list[Queue]) -> Queue:
    """Combine the parts of a queue that its shards hold."""
    ages = [part.oldest_ready_ms for part in parts if part.oldest_ready_ms is not None]
    return Queue(
        name=parts[0].name,
        paused=any(part.paused for part in parts),
        strict_priority=any(part.strict_priority for part in parts),
        fair=all(part.fair for part in parts),
        **{key: sum(getattr(part, key) for part in parts) for key in _COUNTERS},
        **{key: max(getattr(part, key) for part in parts) for key in _SETTINGS},
        oldest_ready_ms=max(ages, default=None),
    )


def merge_stats(parts: list[NamespaceStats]) -> NamespaceStats:
    """Combine the statistics of all shards."""
    by_name: dict[str, list[Queue]] = {}
    for part in parts:
        for queue in part.queues:
            by_name.setdefault(queue.name, []).append(queue)
    workers: dict[str, WorkerView] = {}
    for part in parts:
        for worker in part.workers:
            workers.setdefault(worker.name, worker)
    return NamespaceStats(
        tuple(merge_queues(by_name[name]) for name in sorted(by_name)),
        sum(part.running for part in parts),
        sum(part.due for part in parts),
        sum(part.dead_letters for part in parts),
        sum(part.ended for part in parts),
        tuple(workers[name] for name in sorted(workers)),
    )
