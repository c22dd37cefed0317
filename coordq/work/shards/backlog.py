"""Lets all shards keep the bounds of a queue together. See lua/shard/backlog_share.lua."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from coordq.engine.call import Call
from coordq.errors import QueueFull
from coordq.work.enqueue import queue_full_error

if TYPE_CHECKING:  # only for annotations
    from coordq.work.enqueue import TaskRequest


class Backlog(NamedTuple):
    """What waits in a queue, on one shard or on all, and its bounds; 0: no bound."""

    version: int
    tasks: int
    bytes: int
    max_backlog: int
    resume_at: int
    max_bytes: int

    def has_room(self, tasks: int, size: int) -> bool:
        """Whether so many more tasks and bytes fit."""
        return not (
            0 < self.max_backlog < self.tasks + tasks or 0 < self.max_bytes < self.bytes + size
        )


def size_of(request: TaskRequest) -> int:
    """The bytes of a task that count against `max_bytes`."""
    spec = request.template.group_args[0]
    return len(str(spec).encode()) + 1 + len(request.args)


def backlog_share(
    shard: int, action: str, queue: str, version: int = 0, share: tuple[int, int] = (0, 0)
) -> Call[Backlog | None]:
    """Reads, freezes or grants a shard's share of the room in a queue."""
    args = (action, queue, version, *share)
    return Call("shard/backlog_share", shard, args, lambda row: Backlog(*row) if row else None)


def full_error(backlog: Backlog, queue: str) -> QueueFull:
    """Returns the error for a task that does not fit."""
    facts = (backlog.tasks, backlog.max_backlog, backlog.bytes, backlog.max_bytes)
    return queue_full_error((b"full", queue.encode(), *facts))
