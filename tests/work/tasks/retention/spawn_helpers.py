"""Spawns children for a claim, as a worker does for `ctx.spawn`."""

from __future__ import annotations

from typing import Any

from coordq.base.ids import child_id
from coordq.engine.call import Call
from coordq.work.flows.calls import add_dependent_task
from coordq.work.flows.model import Edge
from coordq.work.journal.model import Entry, WriteLabel
from coordq.work.replay.context_protocols import SpawnRequest, SpawnWrite
from coordq.work.replay.spawn_calls import as_spawn, spawn_many
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.origin import Origin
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


def spawn_many_call(parent: Claim, keys: str) -> Call[list[str]]:
    """The first write of a run, which spawns a child for each letter."""
    writes = []
    for serial, key in enumerate(keys, 1):
        request = task_request("child", None, id=child_id(parent.id, key))
        child = SpawnRequest(
            "child", None, key, has_key=True, after=(), options={}, prepared=request
        )
        writes.append(SpawnWrite(WriteLabel(serial), child, Entry("spawn", key, "succeeded")))
    return spawn_many(parent.key, writes)


def let_results_expire(shard: ShardClient) -> None:
    """Act as if the result TTL of every succeeded or cancelled task had passed."""
    for key in list(shard.keys_of_shard()):
        record = key.startswith(shard.key("t:")) and shard.execute("GET", key)
        if not record or record[:1] not in b"sc":
            continue
        if shard.execute("PTTL", key) > 0:
            for one in (key, shard.key(f"spawned:{key[-22:]}")):
                if shard.execute("PTTL", one) > 0:
                    shard.execute("DEL", one)
            continue
        words = record.split(b" ", 5)
        shard.execute("SET", key, b" ".join([*words[:4], b"1", words[5]]))
        shard.execute("ZADD", shard.key("due"), "XX", 1, f"s{key[-22:]}")
    run_due(shard)


def run_due(shard: ShardClient) -> None:
    """Do all that is due, as claims would."""
    while shard.run(promote_due(shard.shard)).due_in_ms == 0:
        pass


def task_keys(shard: ShardClient) -> list[str]:
    """The keys of records and of their links."""
    kinds = tuple(map(shard.key, ("t:", "spawned:", "needs:", "needed-by:", "due")))
    return [key for key in shard.keys_of_shard() if key.startswith(kinds)]


def spawn(shard: ShardClient, parent: Claim, key: str = "child", **how: Any) -> str:
    """Spawn a task, and return its id."""
    result = shard.run(spawn_call(parent, key, **how))
    return result.id if result else child_id(parent.id, key)


def running_child(shard: ShardClient, parent: Claim, key: str = "child", **options: Any) -> Claim:
    """Spawn and claim a task that names its parent, and counts against its budgets."""
    request = task_request("child", id=child_id(parent.id, key), **options)
    template = request.template.for_child_of(
        parent.id, parent.spec, Origin.of(parent), nested=False
    )
    request = request._replace(template=template)
    child = SpawnRequest("child", {}, key, has_key=True, after=(), options=options)
    shard.run(as_spawn(enqueue(request), parent.key, child, request.id))
    return shard.claim_by_id(request.id)
