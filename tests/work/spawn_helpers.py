"""Spawns children for a claim, as a worker does for `ctx.spawn`."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.ids import child_id
from coordq.work.claim import Claim
from coordq.work.enqueue import enqueue
from coordq.work.flow.plan import Edge
from coordq.work.flow.store import add_dependent_task
from coordq.work.handlers.durable_context import SpawnRequest
from coordq.work.spawn import as_spawn
from tests.work.shard_client import ShardClient, task_request


def spawn_call(
    parent: Claim,
    key: str = "child",
    args: dict[str, Any] | None = None,
    *,
    after: tuple[str, ...] = (),
    detached: bool = False,
    **options: Any,
) -> Call[Any]:
    """The call that spawns a task named "child"."""
    request = task_request("child", args, id=child_id(parent.id, key), **options)
    child = SpawnRequest(
        "child", args, key, has_key=True, after=after, options=options, detached=detached
    )
    edges = [Edge(one) for one in after]
    call: Call[Any] = add_dependent_task(request, edges) if after else enqueue(request)
    return as_spawn(call, parent.key, child, request.id)


def spawn(shard: ShardClient, parent: Claim, key: str = "child", **how: Any) -> str:
    """Spawn a task, and return its id."""
    result = shard.run(spawn_call(parent, key, **how))
    return result.id if result else child_id(parent.id, key)
