"""Builds the calls that enqueue tasks that wait for others, without their results."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

from coordq.client.task_builder import Item, TaskBuilder, split_item
from coordq.engine.call import Call
from coordq.engine.replication import replicated
from coordq.errors import InvalidOption
from coordq.ids import is_id
from coordq.work.enqueue import EnqueueResult, TaskRequest
from coordq.work.flow.plan import Edge
from coordq.work.flow.store import add_dependent_task
from coordq.work.options import to_seconds
from coordq.work.shards.placement import check_shards_exist

OPTION: Final = "depends_on"
_INCOMPATIBLE: Final = {
    "unique": "a task that waits is not ready, and holds no unique key",
    "at": "it starts when they have ended: use delay, which counts from then",
}


def after(
    builder: TaskBuilder, name: str, args: Mapping[str, Any] | None, options: Mapping[str, Any]
) -> Call[EnqueueResult]:
    """Makes the call that enqueues a task after those that options["depends_on"] names.

    Raises InvalidInput and its subclasses. The reply raises TaskNotFound for an unknown one of
    those.
    """
    own = {option: value for option, value in options.items() if option not in (OPTION, "delay")}
    for option, why in _INCOMPATIBLE.items():
        if own.get(option) is not None:
            raise InvalidOption(
                f"{option}= cannot be combined with {OPTION}=: {why}.", option=option
            )
    parents = _ids(options[OPTION])
    delay_ms = math.ceil(to_seconds("delay", options.get("delay", 0)) * 1000)
    check_shards_exist(parents, builder.shards)
    request = builder.build(name, args, own, near=parents[0])
    return _call(request, parents, delay_ms)


def after_many(
    builder: TaskBuilder, items: Iterable[Item], options: Mapping[str, Any]
) -> list[Call[EnqueueResult]]:
    """Makes such a call for each item, as `enqueue_many` takes them."""
    return [
        after(builder, name, args, {**options, **own}) for name, args, own in map(split_item, items)
    ]


def with_ids(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options with `depends_on` as a list of ids. Raises InvalidOption."""
    return {**options, OPTION: _ids(options[OPTION])}


def _call(request: TaskRequest, parents: list[str], delay_ms: int) -> Call[EnqueueResult]:
    edges = [Edge(parent) for parent in parents]
    made = add_dependent_task(request, edges, delay_ms=delay_ms, force=request.template.force)

    def read(reply: Any) -> EnqueueResult:
        made.read(reply)
        return EnqueueResult(request.id)

    call = Call(made.script, made.shard, made.args, read)
    if not request.template.durable:
        return call
    return replicated(call, lambda one, replica: one._replace(unconfirmed=not replica))


def _ids(given: Any) -> list[str]:
    """Returns the ids of tasks or handles, each once. Raises InvalidOption."""
    alone = isinstance(given, str) or hasattr(given, "id")
    if not alone and not isinstance(given, Iterable):
        raise InvalidOption(f"{OPTION}={given!r:.60}: give ids or handles.", option=OPTION)
    found = [getattr(one, "id", one) for one in ((given,) if alone else given)]
    for one in found:
        if not isinstance(one, str) or not is_id(one):
            raise InvalidOption(f"{OPTION}: {one!r:.60} is neither a task's id nor a handle.")
    if not found:
        raise InvalidOption(f"{OPTION} names no task: leave it out.", option=OPTION)
    return list(dict.fromkeys(found))
