"""Implements `depends_on`: tasks that wait for other tasks without being part of a flow."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from coordq.base.ids import shard_of
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.durability import with_ids
from coordq.errors import InvalidOption, NotReplicated, QueueFull, RedisUnreachable
from coordq.work.flows.calls import dependent_task_call
from coordq.work.handlers.repeats import describe_task, outgoing, repeated_task
from coordq.work.tasks import operations
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls.enqueue import (
    EnqueueResult,
    MakeCall,
    TaskRequest,
    with_task_ids,
)
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.catalog.cache import AsyncCatalogCache
from coordq.work.tasks.enqueue_hooks import HookedBulk, HookedName, OnReply
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.model import dependency_ids, merge_options, without_shedding
from coordq.work.tasks.options.table import DEPENDS_ON
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.shards.api import flush_outbox
from coordq.work.tasks.shards.placement import check_shards_exist
from coordq.work.tasks.task_builder import Item, TaskBuilder, split_items

_INCOMPATIBLE: Final = {
    "unique": "a task that waits is not ready, and holds no unique key",
    "at": "the task starts after its dependencies: use delay, which counts from their end",
}


async def enqueue_after(
    engine: AsyncEngine,
    builder: TaskBuilder,
    items: Iterable[Item],
    options: Mapping[str, Any],
    hooks: HookedBulk,
) -> list[EnqueueResult]:
    """Enqueues the items of `enqueue_many` so that they wait for `options["depends_on"]`."""
    parents = dependency_ids(options[DEPENDS_ON])
    common = {**options, DEPENDS_ON: parents}
    catalog = AsyncCatalogCache(engine)
    checked = []
    for position, (name, args, own) in enumerate(split_items(items)):
        resolved = await catalog.resolve(name, merge_options(common, own))
        item: tuple[str, Any, Mapping[str, Any]] = name, args, resolved
        if type(name) is HookedName:
            item = hooks.before(position, name, args, resolved)
        checked.append(prepare(builder, *item))
    return await enqueue_prepared(engine, checked, parents, hooks.on_reply)


async def enqueue_prepared(
    engine: AsyncEngine,
    checked: Sequence[tuple[TaskRequest, int]],
    parents: list[str],
    on_reply: OnReply | None = None,
) -> list[EnqueueResult]:
    """Enqueues requests built by `prepare`, so that they wait for the tasks in `parents`."""
    call = outgoing([request for request, _delay in checked], describe_task)
    if call is None:
        return await _send(engine, checked, parents, on_reply)
    new = call.new(checked)
    results = await _send(engine, new, parents, call.renumbered(on_reply)) if new else []
    return call.complete(results, repeated_task)


async def _send(
    engine: AsyncEngine,
    checked: Sequence[tuple[TaskRequest, int]],
    parents: list[str],
    on_reply: OnReply | None,
) -> list[EnqueueResult]:
    requests = [await blobs.store_args(engine, request) for request, _delay in checked]
    ids = [request.id for request in requests]
    shards = set(map(shard_of, ids))
    # The enqueue script can only read its own shard. So check here that the parents on other shards
    # exist, and whether they have already succeeded.
    remote = [parent for parent in parents if shards - {shard_of(parent)}]
    found = [(await engine.run(get_task(parent))).task for parent in remote]
    succeeded = [parent.id for parent in found if parent.state is TaskState.SUCCEEDED]
    tasks = [
        (request, dependent_task_call(parents, delay_ms, succeeded))
        for request, (_, delay_ms) in zip(requests, checked, strict=True)
    ]
    try:
        if on_reply:
            results = await _enqueue_in_turn(engine, tasks, on_reply)
        else:
            results = await _enqueue_all(engine, tasks)
    except QueueFull as error:
        # Still notify the parents, because some tasks may have been enqueued before the queue
        # filled up.
        await _notify_parents(engine, shards, parents)
        raise with_task_ids(error, ids) from None
    except NotReplicated as error:
        raise with_ids(error, ids) from None
    await _notify_parents(engine, shards, parents)
    return results


async def _notify_parents(engine: AsyncEngine, shards: set[int], parents: Sequence[str]) -> None:
    """Notifies the parents' shards of the new dependent tasks.

    Workers would do this eventually, but a parent's record might expire before then.
    """
    for shard in shards:
        for other in set(map(shard_of, parents)) - {shard}:
            # Ignore an outage: the tasks are already enqueued, and workers will notify the shards
            # later.
            with suppress(RedisUnreachable):
                await flush_outbox(engine, shard, other)
                await flush_outbox(engine, other, shard)


async def _enqueue_all(
    engine: AsyncEngine, tasks: Sequence[tuple[TaskRequest, MakeCall]]
) -> list[EnqueueResult]:
    """Sends all tasks in one batch. Tasks that find their queue full then wait for room in turn."""
    results = await engine.run_many(make_call(request) for request, make_call in tasks)
    for index, (request, make_call) in enumerate(tasks):
        if results[index].no_room:
            results[index] = await operations.enqueue(engine, request, make_call)
    return results


async def _enqueue_in_turn(
    engine: AsyncEngine, tasks: Sequence[tuple[TaskRequest, MakeCall]], on_reply: OnReply
) -> list[EnqueueResult]:
    """Enqueues tasks one by one, and calls `on_reply` after each.

    If one task raises an error, the caller thus still knows which earlier tasks were enqueued.
    """
    results = []
    for position, (request, make_call) in enumerate(tasks):
        results.append(await operations.enqueue(engine, request, make_call))
        on_reply(position, request, results[-1])
    return results


def prepare(
    builder: TaskBuilder, name: str, args: Mapping[str, Any] | None, options: Mapping[str, Any]
) -> tuple[TaskRequest, int]:
    """Builds the request for a task with `depends_on`. Also returns the task's delay in ms.

    Raises InvalidInput and its subclasses.
    """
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
    return builder.build(name, args, without_shedding(own), near=parents[0]), delay_ms
