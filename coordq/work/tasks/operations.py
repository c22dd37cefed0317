"""Operations that need several round trips: enqueuing into full queues, and listing approvals."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordq.base import features, inline
from coordq.base.clock import monotonic
from coordq.base.handler_state import waiting
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import BLOCK_S, blocking
from coordq.work.tasks.calls import approvals_and_signals, queries
from coordq.work.tasks.calls import enqueue as enqueue_calls
from coordq.work.tasks.calls.enqueue import EnqueueResult, MakeCall, TaskRequest
from coordq.work.tasks.enqueue_hooks import OnReply
from coordq.work.tasks.shards.api import enqueue_one, enqueue_rest, read_backlog
from coordq.work.tasks.shards.calls import Backlog, check_can_fit
from coordq.work.tasks.task_builder import Batch, batch_calls, split_into_rounds

# -- Enqueuing tasks -------------------------------------------------------------------------------

CANCEL_PAGES_MAX: Final = 5000


async def wait_for_room(
    engine: AsyncEngine, request: TaskRequest, make_call: MakeCall = enqueue_calls.enqueue
) -> EnqueueResult:
    """Enqueues a task as soon as its full queue has room.

    Raises QueueFull after its timeout, or at once if the task can never fit.
    """
    await _refuse_oversized(engine, [request])
    return await _retry_until_room(engine, request, make_call)


async def _refuse_oversized(engine: AsyncEngine, requests: Sequence[TaskRequest]) -> None:
    """Raises QueueFull if a task would wait forever because it exceeds its queue's capacity."""
    backlogs: dict[str, Backlog] = {}
    for request in requests:
        if request.template.on_full != "wait":
            continue
        queue = request.template.spec.queue
        if queue not in backlogs:
            backlogs[queue] = await read_backlog(engine, queue)
        check_can_fit(backlogs[queue], request)


async def _retry_until_room(
    engine: AsyncEngine, request: TaskRequest, make_call: MakeCall = enqueue_calls.enqueue
) -> EnqueueResult:
    if engine.shards > 1 or request.template.on_full == "shed":
        return await enqueue_one(engine, request, make_call)
    if inline.runner is not None and inline.runner.runs_new_tasks_next(engine):
        return await engine.run(make_call(request, on_full="force"))
    deadline = monotonic() + request.template.on_full_timeout_s
    shard = shard_of(request.id)
    space = keys.space(keys.root(engine.namespace, shard), request.template.spec.queue)
    with waiting(request.template.spec.queue):
        while (left := deadline - monotonic()) > 0:
            block = min(left, BLOCK_S)
            await engine.execute(shard, "BLPOP", space, blocking(block), timeout_s=block)
            result = await engine.run(make_call(request))
            if not result.no_room:
                return result
            # Check again that the task can ever fit, because the queue's capacity may have been
            # lowered during the wait.
            await _refuse_oversized(engine, [request])
        return await engine.run(make_call(request, on_full="reject"))


async def enqueue(
    engine: AsyncEngine, request: TaskRequest, make_call: MakeCall = enqueue_calls.enqueue
) -> EnqueueResult:
    """Enqueues one task. Raises QueueFull, DuplicateTask."""
    result = await engine.run(make_call(request))
    if result.no_room:
        result = await wait_for_room(engine, request, make_call)
    enqueue_calls.check_duplicate(request, result)
    return result


async def enqueue_in_batches(
    engine: AsyncEngine, requests: Sequence[TaskRequest], on_reply: OnReply | None = None
) -> list[EnqueueResult]:
    """Enqueues tasks, and returns the results in their order. Raises QueueFull, DuplicateTask.

    Args:
        on_reply: Called at least once for each stored task, even if a later task is rejected.
    """
    results: dict[int, EnqueueResult] = {}
    rounds = split_into_rounds(requests, engine.shards)
    # If there is an `on_reply` callback, send one batch at a time. The callback must see every
    # stored task, and with concurrent batches, an error in one would discard the replies to the
    # others.
    if on_reply:
        rounds = [[batch] for batches in rounds for batch in batches]
    for batches in rounds:
        results |= await _enqueue_round(engine, requests, batches, on_reply)
    # Raise only at the end, so that one rejected task does not keep the others from being enqueued.
    for index, result in results.items():
        if not result.created:
            enqueue_calls.check_duplicate(requests[index], result)
    return [results[index] for index in range(len(requests))]


async def _enqueue_round(
    engine: AsyncEngine,
    requests: Sequence[TaskRequest],
    batches: Sequence[Batch],
    on_reply: OnReply | None,
) -> dict[int, EnqueueResult]:
    """Sends batches together, then retries tasks that found no room. Returns results by index."""
    results: dict[int, EnqueueResult] = {}

    def record(places: Sequence[int], reply: Sequence[EnqueueResult]) -> None:
        results.update(zip(places, reply, strict=True))
        if on_reply:
            for index in places:
                on_reply(index, requests[index], results[index])

    calls = batch_calls(requests, batches)
    replies = [await engine.run(next(calls))] if len(batches) == 1 else await engine.run_many(calls)
    for (_, places), reply in zip(batches, replies, strict=True):
        record(places, reply)
    without_room = [requests[index] for index, result in results.items() if result.no_room]
    # Raise now if any task is too large to ever fit in its queue, instead of first waiting until
    # the other tasks have found room.
    await _refuse_oversized(engine, without_room)
    for (_, places), reply in zip(batches, replies, strict=True):
        if engine.shards > 1:
            batch = [requests[index] for index in places]
            record(places, await enqueue_rest(engine, batch, reply))
        still_without_room = [index for index in places if results[index].no_room]
        for index in still_without_room:
            record([index], [await _retry_until_room(engine, requests[index])])
    return results


# -- Listing approvals -----------------------------------------------------------------------------


async def list_approvals(
    engine: AsyncEngine, task_id: str
) -> list[approvals_and_signals.ApprovalRequest]:
    """Reads a task's pending approvals, oldest first. An empty `task_id` means all tasks."""
    if task_id != "":
        bound = f"[{queries.check_task_id(task_id)}"
        call = approvals_and_signals.list_approvals(shard_of(task_id), bound, bound)
        return (await engine.run(call))[1]
    requests = []
    for shard in range(engine.shards):
        first = "-"
        while first:
            after, page = await engine.run(approvals_and_signals.list_approvals(shard, first, "+"))
            requests += page
            first = f"({after}" if after else ""
    return sorted(requests, key=lambda request: request.since_ms)


async def continue_cancellation(engine: AsyncEngine, shard: int) -> None:
    """Fires a shard's due timers, which cancel the tasks that one call could not reach."""
    with features.loading:
        from coordq.work.tasks.calls.maintenance import promote_due
    for _ in range(CANCEL_PAGES_MAX):
        page = await engine.run(promote_due(shard))
        if page.due_in_ms != 0:
            return
