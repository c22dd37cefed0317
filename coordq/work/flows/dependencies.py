"""Enqueues tasks that wait for others, without their results: the option `depends_on`."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from coordq.base.ids import shard_of
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.durability import with_ids
from coordq.errors import InvalidOption, NotReplicated, QueueFull, RedisUnreachable
from coordq.work.flows.backpressure import admit_dependent_tasks
from coordq.work.flows.calls import add_dependent_task
from coordq.work.flows.model import Edge
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls.enqueue import (
    EnqueueResult,
    TaskRequest,
    id_conflict_error,
    with_task_ids,
)
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.catalog.cache import AsyncCatalogCache
from coordq.work.tasks.options import DEPENDS_ON, dependency_ids, to_seconds
from coordq.work.tasks.shards.api import flush_outbox
from coordq.work.tasks.shards.placement import check_shards_exist
from coordq.work.tasks.task_builder import Item, TaskBuilder, split_items

_INCOMPATIBLE: Final = {
    "unique": "a task that waits is not ready, and holds no unique key",
    "at": "it starts when they have ended: use delay, which counts from then",
}


async def enqueue_after(
    engine: AsyncEngine, builder: TaskBuilder, items: Iterable[Item], options: Mapping[str, Any]
) -> list[EnqueueResult]:
    """Enqueues items, as `enqueue_many` takes them, after the tasks in options["depends_on"]."""
    parents = dependency_ids(options[DEPENDS_ON])
    catalog = AsyncCatalogCache(engine)
    checked = []
    for name, args, own in split_items(items):
        resolved = await catalog.resolve(name, {**options, DEPENDS_ON: parents, **own})
        checked.append(prepare(builder, name, args, resolved))
    return await enqueue_prepared(engine, checked, parents)


async def enqueue_prepared(
    engine: AsyncEngine, checked: Sequence[tuple[TaskRequest, int]], parents: list[str]
) -> list[EnqueueResult]:
    """Enqueues what `prepare` has returned, after the tasks with these ids."""
    requests = [await blobs.store_args(engine, request) for request, _delay in checked]
    ids = [request.id for request in requests]
    try:
        await admit_dependent_tasks(engine, requests)
    except QueueFull as error:
        raise with_task_ids(error, ids) from None
    delays = [delay for _request, delay in checked]
    calls = [
        _call(request, parents, delay) for request, delay in zip(requests, delays, strict=True)
    ]
    shards = {call.shard for call in calls}
    for parent in parents:
        if shards - {shard_of(parent)}:  # the calls cannot see that it is missing
            await engine.run(get_task(parent))
    try:
        results = await engine.run_many(calls)
    except NotReplicated as error:
        raise with_ids(error, ids) from None
    # Other shards are told now, since a parent may expire before a worker does it.
    for shard in shards:
        for other in set(map(shard_of, parents)) - {shard}:
            with suppress(RedisUnreachable):  # the tasks exist, and workers do the rest
                await flush_outbox(engine, shard, other)
                await flush_outbox(engine, other, shard)
    return results


def prepare(
    builder: TaskBuilder, name: str, args: Mapping[str, Any] | None, options: Mapping[str, Any]
) -> tuple[TaskRequest, int]:
    """Returns a request and its delay in milliseconds. Raises InvalidInput and its subclasses."""
    own = {
        option: value for option, value in options.items() if option not in (DEPENDS_ON, "delay")
    }
    for option, why in _INCOMPATIBLE.items():
        if own.get(option) is not None:
            raise InvalidOption(
                f"{option}= cannot be combined with depends_on=: {why}.", option=option
            )
    parents = dependency_ids(options[DEPENDS_ON])
    delay_ms = math.ceil(to_seconds("delay", options.get("delay", 0)) * 1000)
    check_shards_exist(parents, builder.shards)
    return builder.build(name, args, own, near=parents[0] if parents else ""), delay_ms


def _call(request: TaskRequest, parents: list[str], delay_ms: int) -> Call[EnqueueResult]:
    edges = [Edge(parent) for parent in parents]
    add_call = add_dependent_task(request, edges, delay_ms=delay_ms, force=request.template.force)

    def read(reply: Any) -> EnqueueResult:
        if reply[0] == b"different":
            raise id_conflict_error(request.id)
        add_call.read(reply)
        return EnqueueResult(request.id)

    return Call(add_call.script, add_call.shard, add_call.args, read)
