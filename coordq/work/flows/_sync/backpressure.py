# Generated from ../backpressure.py by scripts/generate_sync_client.py: do not edit.
"""Holds back new flows, and tasks with `depends_on`, while one of their queues is full.

Their tasks become ready later, in the script that ends a parent, and nothing can be refused then.
So they cannot reserve room, and are accepted as a whole as soon as each queue has room for one
task. Nothing can be shed for them either, so `on_full="shed"` rejects them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from coordq.base import inline
from coordq.base.blocking_waits import waiting
from coordq.base.clock import monotonic
from coordq.engine.call import Call
from coordq.engine.durability import skip_replica_wait
from coordq.engine.sync_concurrency import sleep
from coordq.engine.sync_engine import Engine
from coordq.errors import NotFound, QueueFull
from coordq.work.flows.model import CompiledFlow
from coordq.work.flows.status.calls import get_flow
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.shards._sync.api import CHECK_S, read_backlog
from coordq.work.tasks.shards.calls import backlog_share, full_error, size_of


def admit_flow(engine: Engine, flow: CompiledFlow, on_full: str, timeout_s: float) -> None:
    """Returns when no queue of a flow is full. Raises QueueFull, as `on_full` says."""
    sizes = {node.template.spec.queue: 1 for node in flow.nodes if node.is_subject_to_backpressure}
    _admit(engine, sizes, on_full, timeout_s, find_accepted=get_flow(flow.id))


def admit_dependent_tasks(engine: Engine, requests: Sequence[TaskRequest]) -> None:
    """Returns when each queue has room for its largest task. Raises QueueFull."""
    largest = {
        (one.template.spec.queue, one.template.on_full, one.template.on_full_timeout_s): one
        for one in sorted(requests, key=size_of)
    }
    for (queue, on_full, timeout_s), request in largest.items():
        sizes = {queue: size_of(request)}
        _admit(engine, sizes, on_full, timeout_s, find_accepted=get_task(request.id))


def _admit(
    engine: Engine,
    sizes: Mapping[str, int],
    on_full: str,
    timeout_s: float,
    *,
    find_accepted: Call[Any],
) -> None:
    """Applies `on_full` to queues, each of which needs room for a task with so many bytes.

    Args:
        find_accepted: Raises NotFound unless an earlier call has stored the same work. A repeated
            call adds nothing, so it must not be refused.
    """
    if on_full == "force":
        return
    with skip_replica_wait():  # nothing is written here
        full = _find_full_queue(engine, sizes, find_accepted.shard)
        if full is None or _was_accepted(engine, find_accepted):
            return
        if on_full != "wait":
            raise full
        if inline.runner is not None and inline.runner.runs_new_tasks_next(engine):
            return
        deadline = monotonic() + timeout_s
        with waiting(full.facts["queue"]):
            while full is not None:
                is_too_large = full.facts["depth"] == 0  # even for the empty queue
                if is_too_large or monotonic() >= deadline:
                    raise full
                sleep(CHECK_S)
                full = _find_full_queue(engine, sizes, find_accepted.shard)


def _find_full_queue(engine: Engine, sizes: Mapping[str, int], shard: int) -> QueueFull | None:
    """Returns the error for the first of the queues that has no room."""
    for queue, size in sizes.items():
        # Each shard knows the bounds, so the others are asked only if there are any.
        part = engine.run(backlog_share(shard, "read", queue))
        if part is None or not (part.max_backlog or part.max_bytes):
            continue
        backlog = part if engine.shards == 1 else read_backlog(engine, queue)
        if not backlog.has_room(1, size):
            return full_error(backlog, queue)
    return None


def _was_accepted(engine: Engine, find_accepted: Call[Any]) -> bool:
    try:
        engine.run(find_accepted)
    except NotFound:
        return False
    return True
