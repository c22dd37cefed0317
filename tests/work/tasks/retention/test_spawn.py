"""A child is made once for each key, and is cancelled with its ancestors."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from coordq import Client
from coordq.errors import QueueFull, StaleClaim, TaskCancelled
from coordq.work.flows import calls
from coordq.work.handlers.context_protocols import SpawnRequest
from coordq.work.handlers.spawn import keep_tasks, spawn_digest
from coordq.work.tasks.calls.claim import Claim
from tests.raising import raises_code
from tests.waiting import wait_until
from tests.work.flows.flow_client import FlowClient, node
from tests.work.shard_client import ShardClient
from tests.work.tasks.retention.spawn_helpers import let_results_expire, run_due, spawn, task_keys


@pytest.fixture
def parent(shard: ShardClient) -> Claim:
    """A running task."""
    return shard.claim_by_id(shard.enqueue())


@pytest.mark.parametrize("detached", [False, True])
@pytest.mark.parametrize("end", ["succeeded", "failed"])
def test_a_requeued_parent_makes_no_second_child(
    shard: ShardClient, parent: Claim, end: str, *, detached: bool
) -> None:
    """Neither expiry nor a purge of the child makes the parent forget it."""
    child = spawn(shard, parent, detached=detached)
    shard.finish_one(shard.claim_by_id(child), end)
    shard.finish_one(parent, "failed")
    let_results_expire(shard)
    shard.delete(child)
    shard.requeue(parent.id)

    assert spawn(shard, shard.claim_by_id(parent.id), detached=detached) == child
    assert shard.queue().ready == 0


def test_the_holder_of_a_unique_key_stays_the_answer(shard: ShardClient, parent: Claim) -> None:
    """The key is free when the parent runs again, but the work has been done."""
    holder = shard.enqueue("child", unique="order-1")
    assert spawn(shard, parent, unique="order-1") == holder
    shard.finish_one(shard.claim_by_id(holder))
    let_results_expire(shard)

    assert spawn(shard, parent, unique="order-1") == holder
    assert shard.state(holder) == "succeeded"


def test_a_key_with_other_arguments_is_refused(shard: ShardClient, parent: Claim) -> None:
    """The order of the arguments makes no difference."""
    child = spawn(shard, parent, args={"a": 1, "b": 2})

    assert spawn(shard, parent, args={"b": 2, "a": 1}) == child
    with raises_code("spawn-key-reused", match=child):
        spawn(shard, parent, args={"a": 2, "b": 1})


def test_equal_sets_are_equal_arguments() -> None:
    """Another process iterates over a set in another order. The order of a list counts."""

    def digest(value: Any) -> str:
        return spawn_digest(
            SpawnRequest("t", {"v": value}, key="", has_key=False, after=(), options={})
        )

    assert digest({0, 8}) == digest({8} | {0})
    assert digest([0, 8]) != digest([8, 0])


def test_a_spawn_that_was_refused_does_not_count(shard: ShardClient, parent: Claim) -> None:
    """Or the parent would wait for a child that was never made."""
    shard.set_queue_options(max_backlog=1)
    other = shard.enqueue()
    with pytest.raises(QueueFull):
        spawn(shard, parent, on_full="reject")
    shard.cancel(other)

    assert shard.state(spawn(shard, parent, on_full="reject")) == "ready"


def test_a_lost_claim_spawns_nothing(shard: ShardClient, parent: Claim) -> None:
    """A frozen worker may wake up long after the parent's keys have gone."""
    shard.finish_one(parent)

    with pytest.raises(StaleClaim):
        spawn(shard, parent)


@pytest.mark.parametrize("caller_dies", [False, True])
def test_a_cancel_reaches_any_depth_and_number(
    shard: ShardClient, parent: Claim, *, caller_dies: bool
) -> None:
    """The way leads through tasks that succeeded long ago, and takes several calls."""
    last = shard.claim_by_id(spawn(shard, parent))
    for _ in range(160):
        child = shard.claim_by_id(spawn(shard, last))
        shard.finish_one(last)
        last = child
    for number in range(400):
        spawn(shard, last, str(number))
    shard.finish_one(last)
    let_results_expire(shard)

    if caller_dies:
        shard.cancel(parent.id)
        assert shard.queue().ready > 0
        run_due(shard)
    else:
        Client(shard.engine).tasks.cancel(parent.id, reason="enough")

    assert (shard.queue().ready, shard.queue().cancelled) == (0, 400)
    shard.finish_one(parent, "cancelled")
    let_results_expire(shard)
    assert task_keys(shard) == []


def test_a_cancel_spares_what_is_not_a_child(shard: ShardClient, parent: Claim) -> None:
    """Waiting for a task, or finding it by its unique key, does not make it one's own."""
    holder = shard.enqueue("child", unique="shared")
    spawn(shard, parent, "duplicate", unique="shared")
    others = [holder, shard.enqueue(), spawn(shard, parent, detached=True)]
    shard.run(keep_tasks(parent.key, others))

    shard.cancel(parent.id)

    assert [shard.state(one) for one in others] == ["ready"] * 3


def test_a_spawn_that_races_a_cancel_leaves_no_child(shard: ShardClient, parent: Claim) -> None:
    """It comes first and its child is cancelled, or it comes second and is refused."""

    def spawn_until_refused(thread: int) -> None:
        with suppress(TaskCancelled):
            for number in count():
                spawn(shard, parent, f"{thread}.{number}")

    with ThreadPoolExecutor(3) as pool:
        ends = pool.map(spawn_until_refused, range(3))
        try:
            wait_until(lambda: shard.queue().ready > 10, what="some children")
        finally:
            shard.cancel(parent.id)
        list(ends)
    run_due(shard)

    assert shard.queue().ready == 0


def test_a_retried_parent_starts_its_cancelled_children_again(
    shard: ShardClient, parent: Claim
) -> None:
    """They wait for the same tasks as before. One that was cancelled by itself stays so."""
    outside = shard.enqueue()

    def run(claim: Claim) -> list[str]:
        first = spawn(shard, claim, "first")
        second = spawn(shard, claim, "second", after=(first, outside))
        return [first, second, spawn(shard, claim, "unwanted")]

    first, second, unwanted = run(parent)
    shard.cancel(unwanted)
    shard.cancel(parent.id)
    shard.finish_one(parent, "cancelled")
    shard.requeue(parent.id)

    again = run(shard.claim_by_id(parent.id))
    shard.finish_one(shard.claim_by_id(outside))

    assert [shard.state(one) for one in again] == ["ready", "waiting", "cancelled"]
    shard.finish_one(shard.claim_by_id(first))
    assert shard.state(second) == "ready"


def test_the_cancel_of_a_flow_goes_on_without_its_caller(shard: ShardClient) -> None:
    """The caller dies after the first page."""
    flows = FlowClient(shard)
    flow = flows.start(*(node(f"n{number}") for number in range(7)))

    shard.run(calls.cancel(flow.id, limit=2))
    shard.execute("ZADD", shard.key("due"), "XX", 1, f"f{flow.id}")
    run_due(shard)

    assert flows.outcome(flow) == "cancelled"


def test_a_delayed_child_is_scheduled_since_its_spawn(
    client: Client, shard: ShardClient, parent: Claim
) -> None:
    """Its id has its parent's time, by which an `until` from before the spawn would take it."""
    child = client.tasks.get(spawn(shard, parent, delay=600))
    record = shard.execute("GET", shard.key(f"t:{child.id}"))

    assert child.state == "scheduled"
    assert child.since_ms >= client.tasks.get(parent.id).since_ms
    assert b" %d " % child.since_ms in record
