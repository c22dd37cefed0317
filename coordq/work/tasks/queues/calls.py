"""Queues: their settings and counters, and statistics of the whole namespace."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordq.base.ids import shard_of
from coordq.base.json_fields import JSONFields
from coordq.base.names import check_name
from coordq.base.number_validation import is_whole
from coordq.base.untrusted_data import check_shape, reading
from coordq.engine.call import Call, NamedArguments, as_dict, paged
from coordq.errors import InvalidOption

if TYPE_CHECKING:
    from coordq.work.tasks.queues.worker_info import WorkerView

QueueRow = tuple[str, list[str] | None, int, str]
"""A queue's name on one shard, its fields, and the age and ID of its oldest ready task."""
LIMIT_MAX: Final = 2**53
RESUME_SHARE: Final = 0.8

_FLAGS: Final = ("paused", "strict_priority", "fair")
_SETTINGS: Final = ("max_backlog", "resume_at", "max_bytes")
"""The numeric limits among a queue's settings."""


@dataclass(frozen=True, slots=True)
class Queue(JSONFields):
    """A snapshot of a queue's settings and counters, summed over all shards."""

    name: str
    paused: bool
    strict_priority: bool
    """Whether priorities are strict; otherwise tasks of low priority rise with age."""
    fair: bool
    """Whether tenants take turns; otherwise the oldest task of a priority starts first."""
    max_backlog: int
    """The backlog size at which producers wait or are rejected. 0 means no limit."""
    resume_at: int
    """The backlog size at which waiting producers continue."""
    max_bytes: int
    """The maximum size of the backlog in bytes. 0 means no limit."""
    ready: int
    scheduled: int
    running: int
    waiting: int
    """The number of tasks waiting for their dependencies."""
    suspended: int
    """The number of tasks waiting for an approval, a signal, a time or their children."""
    bytes: int
    """Size of the options and arguments of all ready and scheduled tasks."""
    enqueued: int
    succeeded: int
    failed: int
    cancelled: int
    retried: int
    reclaimed: int
    oldest_ready_ms: int | None
    """The age of the oldest ready task, or None if no task is ready."""
    oldest_ready_id: str = ""
    """The ID of the oldest ready task, or "" if it is unknown."""
    waiting_bytes: int = 0
    """Size of the options and arguments of the `waiting` tasks."""

    @property
    def backlog(self) -> int:
        """Ready and scheduled tasks: the number that `max_backlog` limits."""
        return self.ready + self.scheduled

    @property
    def is_full(self) -> bool:
        """Whether one more task of average size would exceed `max_backlog` or `max_bytes`."""
        average_bytes = self.bytes / max(self.backlog, 1)
        lacks_bytes = 0 < self.max_bytes < self.bytes + average_bytes
        return lacks_bytes or 0 < self.max_backlog <= self.backlog


@dataclass(frozen=True, slots=True)
class NamespaceStats(JSONFields):
    """Statistics of a namespace; summed over shards."""

    queues: tuple[Queue, ...]
    running: int
    due: int
    """The number of pending timers: scheduled tasks and timeouts."""
    dead_letters: int
    """The number of dead letters."""
    ended: int
    """The number of tasks in the history."""
    workers: tuple[WorkerView, ...]
    held: int = 0
    """The number of tasks held after a replay mismatch. Queues count them as scheduled."""


_COUNTERS: Final = (
    "ready",
    "scheduled",
    "running",
    "waiting",
    "suspended",
    "bytes",
    "waiting_bytes",
    "enqueued",
    "succeeded",
    "failed",
    "cancelled",
    "retried",
    "reclaimed",
)


def read_queue(name: str, flat_fields: list[str], oldest_ms: int, oldest_id: str = "") -> Queue:
    """Builds a Queue from the fields of its Redis hash.

    Args:
        oldest_ms: The age of the oldest ready task, or -1 if no task is ready.
    """
    fields = as_dict(flat_fields)
    with reading(f"A field in the HASH of queue {name!r}", "Remove it.", queue=name):
        settings = [int(word) for word in fields.get("settings", "0 0 0 0 0").split(" ")]
        paused, strict, max_backlog, resume_at, max_bytes, *unfair = settings
        counters = {key: max(0, int(fields.get(key, 0))) for key in _COUNTERS}
        check_shape([*settings, *counters.values()], [int])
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
        oldest_ready_id=oldest_id,
    )


def set_queue_options(
    shard: int, name: str, /, *, shards: int = 1, **settings: int | bool | None
) -> Call[Queue]:
    """Changes a queue's settings on one shard. Settings that are None stay unchanged.

    The reply is this shard's part of the queue. Raises InvalidOption, InvalidInput (invalid-name).
    """
    check_name("queue", name)
    chosen = _checked(settings)
    args: NamedArguments = {
        "queue": name,
        "paused": chosen.get("paused", ""),
        "strict": chosen.get("strict_priority", ""),
        "high": chosen.get("max_backlog", ""),
        "low": chosen.get("resume_at", ""),
        "max_bytes": chosen.get("max_bytes", ""),
        "fair": chosen.get("fair", ""),
        "shards": shards,
    }
    return paged(
        "tasks/set_queue_options", shard, args, lambda reply: read_queue(name, reply[1], -1)
    )


def _checked(settings: dict[str, int | bool | None]) -> dict[str, int]:
    chosen: dict[str, int] = {}
    for key, value in settings.items():
        if value is None:
            continue
        is_valid = isinstance(value, bool) if key in _FLAGS else is_whole(value, 0, LIMIT_MAX - 1)
        if not is_valid:
            allowed = "use True or False" if key in _FLAGS else "use a whole number, 0 for no limit"
            raise InvalidOption(f"{key}={value!r}: {allowed}.", option=key)
        chosen[key] = int(value)
    limit = chosen.get("max_backlog")
    resume_at = chosen.get("resume_at")
    if limit is not None and resume_at is None:
        chosen["resume_at"] = int(limit * RESUME_SHARE)
    elif resume_at is not None and limit and resume_at > limit:
        raise InvalidOption(
            f"resume_at={resume_at} is above max_backlog={limit}.", option="resume_at"
        )
    return chosen


class PurgedPage(NamedTuple):
    """The reply of `purge_queue`. lua/tasks/purge_queue.lua explains the flags."""

    cancelled: int
    is_short_of_memory: int = 0
    must_stop: int = 0


def purge_queue(name: str, ids: Sequence[str], earlier: PurgedPage) -> Call[PurgedPage]:
    """Cancels a small page of a queue's tasks, which are on one shard."""
    args: tuple[str | int, ...] = (check_name("queue", name), earlier.is_short_of_memory, *ids)
    return Call("tasks/purge_queue", shard_of(ids[0]), args, PurgedPage._make)


def get_queues(shard: int, names: Sequence[str]) -> Call[list[QueueRow]]:
    """Reads up to 100 queues. The reply has one tuple for each, to be parsed by `read_queue`.

    If the queues are expensive to read, the reply covers only the first few. If a queue does not
    exist on this shard, the second item of its tuple is None.
    """

    def read(reply: Any) -> list[QueueRow]:
        return list(zip(names, reply[::3], reply[1::3], reply[2::3], strict=False))

    return Call("tasks/get_queues", shard, tuple(names), read)


def count_tasks(shard: int) -> Call[list[int]]:
    """Reads one shard's counts for NamespaceStats.

    The counts are `running`, `due`, `dead_letters`, `ended` and `held`.
    """
    return Call("tasks/count_tasks", shard, (), list)


def merge_queues(parts: list[Queue]) -> Queue:
    """Combines the parts of a queue that its shards hold."""
    if len(parts) == 1:
        return parts[0]
    with_ready_tasks = [part for part in parts if part.oldest_ready_ms is not None]
    oldest = max(with_ready_tasks, key=lambda part: part.oldest_ready_ms or 0, default=parts[0])
    return Queue(
        name=parts[0].name,
        paused=any(part.paused for part in parts),
        strict_priority=any(part.strict_priority for part in parts),
        fair=all(part.fair for part in parts),
        **{key: sum(getattr(part, key) for part in parts) for key in _COUNTERS},
        **{key: max(getattr(part, key) for part in parts) for key in _SETTINGS},
        oldest_ready_ms=oldest.oldest_ready_ms,
        oldest_ready_id=oldest.oldest_ready_id,
    )


def set_blob_retention(shard: int, retention_ms: int) -> Call[bool]:
    """Sets how long a shard's large values stay in the blob store after their tasks are deleted."""
    return Call("blobs/set_retention", shard, (retention_ms,), bool)
