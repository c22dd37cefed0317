# Generated from ../api.py by scripts/generate: do not edit.
"""Operations that involve several shards: enforcing queue limits and delivering updates.

A queue's `max_backlog` and `max_bytes` are divided into one share for each shard. When a shard has
used up its share, the producer redistributes the queue's free capacity.

A Lua script cannot write to another shard. It appends the update to an "outbox" on its own shard
instead, and a client or worker delivers the update later.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.base.handler_state import waiting
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.call import BLOCK_S, Call, blocking
from coordq.engine.codes import TASKS
from coordq.engine.sync_engine import Engine
from coordq.work.tasks.calls.enqueue import EnqueueResult, MakeCall, TaskRequest, enqueue_many
from coordq.work.tasks.shards.calls import (
    Backlog,
    RoomNeeded,
    apply_outbox,
    backlog_share,
    check_can_fit,
    full_error,
    read_outbox,
    read_shards,
    room_for,
    size_of,
)

CHECK_S: Final = 0.1
"""How often a producer that waits for room in a full queue checks all shards.

The producer blocks on one shard, and is not notified when room frees up on another.
"""
RETRY_S: Final = 0.01
HOPS_MAX: Final = 4
_log = logging.getLogger("coordq.worker")


def find_room(engine: Engine, needed: RoomNeeded) -> Backlog | None:
    """Moves free queue capacity to the shard that needs it.

    Returns None if the caller should try again, or the backlog of the queue if the whole queue is
    full.
    """
    backlog = read_backlog(engine, needed.queue)
    if not backlog.has_room(needed.tasks, needed.bytes):
        return backlog
    if engine.shards > 1 and not rebalance(engine, needed, backlog.version):
        _pause(engine, needed, RETRY_S)
    return None


def enqueue_one(engine: Engine, request: TaskRequest, make_call: MakeCall) -> EnqueueResult:
    """Enqueues a task, taking queue capacity from other shards if its own shard has none left.

    The task's `on_full` applies only if the queue as a whole is full. Raises QueueFull.
    """
    template = request.template
    deadline = monotonic() + template.on_full_timeout_s
    result = engine.run(make_call(request))
    while result.no_room:
        mode = None
        if engine.shards > 1 and (full := find_room(engine, room_for([request]))):
            if template.on_full == "shed":
                too_large = 0 < full.max_bytes < size_of(request)
                if too_large or not shed_for(engine, request):
                    mode = "shed-now"
                elif not full.max_bytes and 0 < full.max_backlog < full.tasks:
                    # A less urgent task was evicted, but the queue was over its limit and so is
                    # still full. Force this task in as the replacement.
                    mode = "force"
            elif template.on_full == "reject" or monotonic() >= deadline:
                raise full_error(full, template.spec.queue)
            else:
                check_can_fit(full, request)
                _wait(engine, room_for([request]), min(deadline, monotonic() + BLOCK_S))
        result = engine.run(make_call(request, on_full=mode))
    return result


def enqueue_rest(
    engine: Engine, requests: Sequence[TaskRequest], results: list[EnqueueResult]
) -> list[EnqueueResult]:
    """Enqueues the tasks of a batch that did not fit into their shard's share of the queue.

    They are retried only if the queue as a whole has room for all of them. Raises QueueFull.
    """
    mode = requests[0].template.on_full
    while rest := [requests[index] for index, result in enumerate(results) if result.no_room]:
        for queue in {request.template.spec.queue for request in rest}:
            for_queue = [request for request in rest if request.template.spec.queue == queue]
            full_backlog = find_room(engine, room_for(for_queue))
            if full_backlog:
                if mode == "reject":
                    raise full_error(full_backlog, queue)
                return results
        new_results = iter(engine.run(enqueue_many(rest, on_full=mode)))
        results = [next(new_results) if result.no_room else result for result in results]
    return results


def _wait(engine: Engine, needed: RoomNeeded, until: float) -> None:
    with waiting(needed.queue):
        while (left := until - monotonic()) > 0:
            _pause(engine, needed, min(left, CHECK_S))
            backlog = read_backlog(engine, needed.queue)
            is_low = not backlog.max_backlog or backlog.tasks <= backlog.resume_at
            if is_low and backlog.has_room(needed.tasks, needed.bytes):
                return


def _pause(engine: Engine, needed: RoomNeeded, seconds: float) -> Any:
    shard = needed.shard
    space = keys.space(keys.root(engine.namespace, shard), needed.queue)
    return engine.execute(shard, "BLPOP", space, blocking(seconds), timeout_s=seconds)


def read_backlog(engine: Engine, queue: str) -> Backlog:
    """Reads the backlog of all shards together."""
    calls = [backlog_share(shard, "read", queue) for shard in range(engine.shards)]
    parts = [engine.run(call) for call in calls]
    return _total([part for part in parts if part is not None])


def rebalance(engine: Engine, needed: RoomNeeded, version: int) -> bool:
    """Redistributes a queue's free capacity, favouring the shard that needs it.

    Returns False if another caller is rebalancing concurrently.

    Args:
        version: The version that `read_backlog` returned, used to detect concurrent changes.
    """
    queue = needed.queue
    parts: list[Backlog] = []
    for shard in range(engine.shards):
        if (part := engine.run(backlog_share(shard, "freeze", queue, version + 1))) is None:
            return False
        parts.append(part)
    total = _total(parts)
    tasks = _divide(total.max_backlog, [part.tasks for part in parts], needed.shard, needed.tasks)
    sizes = _divide(total.max_bytes, [part.bytes for part in parts], needed.shard, needed.bytes)
    for shard in reversed(range(engine.shards)):
        share = (tasks[shard], sizes[shard])
        engine.run(backlog_share(shard, "grant", queue, version + 1, share))
    return True


def shed_for(engine: Engine, request: TaskRequest) -> bool:
    """Makes room in a full queue by turning a less urgent task into a dead letter.

    The request's own shard is tried first. Returns False if no task is less urgent.
    """
    spec = request.template.spec
    args = (spec.queue, spec.ready_list)
    for offset in range(engine.shards):
        shard = (shard_of(request.id) + offset) % engine.shards
        call = Call("shards/shed_task", shard, args, int)
        while (answer := engine.run(call)) < 0:
            pass
        if answer:
            return True
    return False


def _divide(bound: int, used: list[int], target: int, needed: int) -> list[int]:
    """Divides a queue's size limit, `bound`, into one share for each shard.

    1. Each shard keeps what it has `used`.
    2. The shard `target` gets the `needed` capacity.
    3. Half of the rest also goes to `target`, because more tasks may have to go there.
    4. The other half is divided equally among all shards.

    If the queue is already over its limit, all shares are 0.
    """
    free = bound - sum(used)
    if free < 0:
        return [0] * len(used)
    spare_per_shard = max(0, free - needed) // 2 // len(used)
    shares = [amount + spare_per_shard for amount in used]
    shares[target] += bound - sum(shares)
    return shares


def _total(parts: Sequence[Backlog]) -> Backlog:
    """Sums a queue's backlog over all shards.

    The shards may disagree on the queue's limits while those are being changed. The lowest limits
    are then used.
    """
    versions, tasks, sizes, *bounds = zip(*parts, strict=True)
    lowest = (min(filter(None, values), default=0) for values in bounds)
    return Backlog(max(versions), sum(tasks), sum(sizes), *lowest)


def flush_outboxes(engine: Engine, first: int) -> None:
    """Delivers a shard's queued updates to other shards, and any updates that those trigger."""
    sources = {first}
    for _ in range(HOPS_MAX):
        targets: set[int] = set()
        for source in sources:
            key = keys.outboxes(keys.root(engine.namespace, source))
            for target in read_shards(engine.execute(source, "SMEMBERS", key), engine.shards):
                flush_outbox(engine, source, target)
                targets.add(target)
        sources = targets


def flush_outbox(engine: Engine, source: int, target: int, *, until_empty: bool = False) -> int:
    """Delivers the updates that one shard has queued for another, and returns their number.

    Args:
        until_empty: Also deliver entries that arrive during the flush, however long that takes.
    """
    amount = 0
    is_last = False
    entries = engine.run(read_outbox(source, target))
    while entries and not is_last:
        applied, problems = engine.run(apply_outbox(source, target, entries))
        for problem in problems:
            _log.error("skipped an outbox entry of shard %d for %d: %s", source, target, problem)
        amount += len(entries)
        is_last = len(entries) < TASKS.OUTBOX_PAGE and not until_empty
        entries = engine.run(read_outbox(source, target, applied=applied))
    return amount
