"""Enqueues tasks whose shard has used up its share of a queue's bounds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from coordq.blocking_waits import waiting
from coordq.client.operations.operation import BLOCK_S, Operation, RedisCommand
from coordq.clock import monotonic
from coordq.engine import keys
from coordq.engine.call import Call, blocking
from coordq.errors import QueueFull
from coordq.ids import shard_of
from coordq.work.enqueue import EnqueueResult, TaskRequest, enqueue_many, queue_full_error
from coordq.work.shards.backlog import Backlog, read_backlog, rebalance, shed_for, size_of

CHECK_S: Final = 0.1
"""How often a waiting producer looks at the other shards, which cannot wake it."""
RETRY_S: Final = 0.01


def find_room(
    namespace: str, shards: int, requests: Sequence[TaskRequest]
) -> Operation[Backlog | None]:
    """Moves room to the shard of these tasks of one queue.

    Returns None if they should try again, or the backlog of the queue if they do not fit.
    """
    backlog = yield from read_backlog(shards, requests[0].template.spec.queue)
    if not backlog.has_room(len(requests), sum(map(size_of, requests))):
        return backlog
    if not (yield from rebalance(shards, requests, backlog.version)):
        yield _pause(namespace, requests[0], RETRY_S)
    return None


def full_error(backlog: Backlog, queue: str) -> QueueFull:
    """Returns the error for a task that does not fit."""
    facts = (backlog.tasks, backlog.max_backlog, backlog.bytes, backlog.max_bytes)
    return queue_full_error((b"full", queue.encode(), *facts))


def enqueue_one(
    namespace: str, shards: int, request: TaskRequest, make_call: Callable[..., Call[EnqueueResult]]
) -> Operation[EnqueueResult]:
    """Enqueues a task; its `on_full` applies only if the whole queue is full. Raises QueueFull."""
    template = request.template
    deadline = monotonic() + template.on_full_timeout_s
    result: EnqueueResult = yield make_call(request)
    while result.no_room:
        mode = None
        if full := (yield from find_room(namespace, shards, [request])):
            if template.on_full == "shed":
                too_large = 0 < full.max_bytes < size_of(request)
                if too_large or not (yield from shed_for(shards, request)):
                    mode = "shed-now"
            elif template.on_full == "reject" or monotonic() >= deadline:
                raise full_error(full, template.spec.queue)
            else:
                yield from _wait(namespace, shards, request, min(deadline, monotonic() + BLOCK_S))
        result = yield make_call(request, on_full=mode)
    return result


def enqueue_rest(
    namespace: str, shards: int, requests: Sequence[TaskRequest], results: list[EnqueueResult]
) -> Operation[list[EnqueueResult]]:
    """Repeats a call for its tasks that found no room, if all of them fit. Raises QueueFull."""
    mode = requests[0].template.on_full
    while rest := [one for one, result in zip(requests, results, strict=True) if result.no_room]:
        for queue in {one.template.spec.queue for one in rest}:
            some = [one for one in rest if one.template.spec.queue == queue]
            if full := (yield from find_room(namespace, shards, some)):
                if mode == "reject":
                    raise full_error(full, queue)
                return results
        again = iter((yield enqueue_many(rest, on_full=mode)))
        results = [next(again) if result.no_room else result for result in results]
    return results


def _wait(namespace: str, shards: int, request: TaskRequest, until: float) -> Operation[None]:
    queue = request.template.spec.queue
    with waiting(queue):
        while (left := until - monotonic()) > 0:
            yield _pause(namespace, request, min(left, CHECK_S))
            backlog = yield from read_backlog(shards, queue)
            is_low = not backlog.max_backlog or backlog.tasks <= backlog.resume_at
            if is_low and backlog.has_room(1, size_of(request)):
                return


def _pause(namespace: str, request: TaskRequest, seconds: float) -> RedisCommand:
    shard = shard_of(request.id)
    space = keys.space(keys.root(namespace, shard), request.template.spec.queue)
    return RedisCommand(shard, ("BLPOP", space, blocking(seconds)), timeout_s=seconds)
