"""Operations on queues of more than one step, shared by both clients."""

from __future__ import annotations

from coordq.client.operations.operation import Operation
from coordq.errors import NotFound
from coordq.work import queue as queues
from coordq.work.queue import NamespaceStats, Queue


def read_stats(shards: int) -> Operation[NamespaceStats]:
    """Reads queues, counters and live workers, summed over all shards."""
    parts = []
    for shard in range(shards):
        part: NamespaceStats = yield queues.get_namespace_stats(shard, skip_unreadable=True)
        parts.append(part)
    return queues.merge_stats(parts)


def get_queue(shards: int, name: str) -> Operation[Queue]:
    """Reads one queue. Raises NotFound (queue-not-found), UnrecognizedData."""
    stats = yield from read_stats(shards)
    for queue in stats.queues:
        if queue.name == name:
            return queue
    for shard in range(shards):  # it may have been skipped: then this raises the reason
        yield queues.get_namespace_stats(shard)
    names = ", ".join(queue.name for queue in stats.queues) or "none yet"
    raise NotFound(
        f"There is no queue {name!r}; there are: {names}.", code="queue-not-found", queue=name
    )


def set_queue_options(shards: int, name: str, **options: int | bool | None) -> Operation[Queue]:
    """Changes the options of a queue on every shard.

    Raises InvalidOption, InvalidInput (invalid-name).
    """
    parts: list[Queue] = []
    for shard in range(shards):
        part: Queue = yield queues.set_queue_options(shard, name, shards=shards, **options)
        parts.append(part)
    return queues.merge_queues(parts)


def purge_queue(shards: int, name: str) -> Operation[int]:
    """Cancels all waiting tasks of a queue. Returns their number.

    Raises NotFound (queue-not-found).
    """
    yield from get_queue(shards, name)
    total = 0
    for shard in range(shards):
        more = True
        while more:
            cancelled, more = yield queues.purge_queue(shard, name)
            total += cancelled
    return total
