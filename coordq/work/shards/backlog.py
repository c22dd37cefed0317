"""Lets all shards keep the bounds of a queue together. See lua/shard/backlog_share.lua."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from coordq.engine.call import Call
from coordq.ids import new_id, shard_of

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


def read_backlog(shards: int, queue: str) -> Generator[Call[Any], Any, Backlog]:
    """Read the backlog of all shards together."""
    parts = []
    for shard in range(shards):
        part: Backlog = yield _call(shard, "read", queue)
        parts.append(part)
    return _total(parts)


def rebalance(
    shards: int, requests: Sequence[TaskRequest], version: int
) -> Generator[Call[Any], Any, bool]:
    """Divide the free room anew, first of all for these tasks of one queue and shard.

    version: from `read_backlog`. Returns False if another caller has come between.
    """
    queue, target = requests[0].template.spec.queue, shard_of(requests[0].id)
    parts: list[Backlog] = []
    for shard in range(shards):
        if (part := (yield _call(shard, "freeze", queue, version + 1))) is None:
            return False
        parts.append(part)
    total, size = _total(parts), sum(map(size_of, requests))
    tasks = _divide(total.max_backlog, [one.tasks for one in parts], target, len(requests))
    sizes = _divide(total.max_bytes, [one.bytes for one in parts], target, size)
    for shard in reversed(range(shards)):
        yield _call(shard, "grant", queue, version + 1, (tasks[shard], sizes[shard]))
    return True


def shed_for(shards: int, request: TaskRequest) -> Generator[Call[Any], Any, bool]:
    """Shed one less urgent task, if possible on the shard of this one. False: there is none."""
    args = (*request.template.group_args[1:3], new_id())
    for step in range(shards):
        if (yield Call("shard/shed_task", (shard_of(request.id) + step) % shards, args, bool)):
            return True
    return False


def _divide(bound: int, used: list[int], target: int, needed: int) -> list[int]:
    """The target gets what it needs and half of the rest, as more tasks may be tied to it."""
    free = bound - sum(used)
    if free < 0:
        return [0] * len(used)
    each = max(0, free - needed) // 2 // len(used)
    shares = [one + each for one in used]
    shares[target] += bound - sum(shares)
    return shares


def _total(parts: Sequence[Backlog]) -> Backlog:
    """While the bounds are being changed, the lower ones count."""
    versions, tasks, sizes, *bounds = zip(*parts, strict=True)
    lowest = (min(filter(None, values), default=0) for values in bounds)
    return Backlog(max(versions), sum(tasks), sum(sizes), *lowest)


def _call(
    shard: int, action: str, queue: str, version: int = 0, share: tuple[int, int] = (0, 0)
) -> Call[Backlog | None]:
    args = (action, queue, version, *share)
    return Call("shard/backlog_share", shard, args, lambda row: Backlog(*row) if row else None)
