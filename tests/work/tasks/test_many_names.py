"""The work of one call does not grow with the number of queues, task names or tenants."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from coordq import Client
from coordq.engine.call import Call
from coordq.work.tasks.calls.maintenance import cleanup
from coordq.work.tasks.queues.calls import set_queue_options
from coordq.work.tasks.tenants.calls import list_tenants, set_tenant_weight
from tests.work.shard_client import ShardClient, task_request, task_requests

pytestmark = pytest.mark.integration


@contextmanager
def sheds_at_most(shard: ShardClient, amount: int) -> Iterator[None]:
    """Checks that some tasks become dead letters meanwhile, but not more than `amount`."""
    before = shard.queue().failed
    yield
    assert 0 < shard.queue().failed - before <= amount


def has_more_pages(shard: ShardClient, call: Call[Any]) -> bool:
    """Make only the first call of an operation."""
    return bool(next(shard.pages(call))[0])


def fill_names(shard: ShardClient, amount: int) -> None:
    """Enqueue one task each of so many names."""
    shard.enqueue_requests([task_request(f"job-{n}") for n in range(amount)])


def test_a_queue_above_its_bound_sheds_one_task_for_one(shard: ShardClient) -> None:
    """Lowering the bound does not make the next producer drop the whole excess."""
    shard.enqueue_requests(task_requests(100))
    shard.set_queue_options(max_backlog=10)

    with sheds_at_most(shard, 1):
        shard.enqueue(priority="high", on_full="shed")

    assert shard.queue().ready == 100


def test_shedding_goes_on_in_further_calls(shard: ShardClient, client: Client) -> None:
    """The least urgent tasks go first, also among more names than one call looks at."""
    fill_names(shard, 250)
    lows = client.tasks.enqueue_many([(f"low-{n}", {}) for n in range(200)], priority="low")
    shard.set_queue_options(max_backlog=450)

    with sheds_at_most(shard, 25):
        first = shard.enqueue_requests(task_requests(200, priority="high"), on_full="shed")
    rest = sum(result.no_room for result in first)
    client.tasks.enqueue_many([("job", {})] * rest, priority="high", on_full="shed")

    assert {task.describe().state for task in lows} == {"failed"}
    assert (shard.queue().ready, shard.queue().failed) == (450, 200)


def test_a_large_task_sheds_small_ones_over_several_calls(
    shard: ShardClient, client: Client
) -> None:
    """It is accepted in the end, and the bound holds."""
    shard.enqueue_requests(task_requests(200, priority="low"))
    bound = shard.queue().bytes
    shard.set_queue_options(max_bytes=bound)

    task = client.tasks.enqueue("job", {"text": "x" * (bound // 2)}, on_full="shed")

    assert task.describe().state == "ready"
    assert shard.queue().bytes <= bound
    assert shard.queue().failed > 50


def test_a_claim_wakes_only_some_others(shard: ShardClient) -> None:
    """Those that it wakes do the same."""
    fill_names(shard, 100)
    names = [f"job-{n}" for n in range(100)]
    shard.execute("DEL", *(shard.key(f"marker:default:{name}") for name in names))

    assert shard.claim(1, served=names).more

    assert sum(map(shard.count_markers, names)) == 32


def test_a_new_order_is_completed_by_any_later_call(shard: ShardClient) -> None:
    """The client that changed it may have died after its first page, or go on much later."""
    shard.enqueue_requests([task_request(tenant=f"t{n}") for n in range(400)])

    pages = shard.pages(set_queue_options(0, "default", fair=False, max_backlog=500))
    assert next(pages)[0]
    shard.set_queue_options(max_backlog=1000)

    assert shard.execute("ZCOUNT", shard.key("fair:default:2job~"), 1e12, "+inf") == 400
    assert not shard.execute("HEXISTS", shard.key("queue:default"), "reorder")
    assert list(pages)
    assert shard.queue().max_backlog == 1000


def test_resuming_many_names_wakes_workers_by_queue(shard: ShardClient) -> None:
    """Not each list gets markers."""
    fill_names(shard, 40)

    shard.set_queue_options(paused=False)

    assert shard.count_markers("*") > 0


@pytest.mark.quick
def test_walks_over_all_queues_take_pages(shard: ShardClient) -> None:
    """None of them misses a queue."""
    shard.run(set_tenant_weight(0, "b", 0.01))
    for tenant in "ab":
        shard.enqueue_requests([task_request(queue=f"q{n}", tenant=tenant) for n in range(150)])

    shard.run(set_tenant_weight(0, "b", 4))

    assert has_more_pages(shard, set_tenant_weight(0, "b", 4))
    assert has_more_pages(shard, list_tenants(0))
    assert shard.run(cleanup(0)).cursor
    assert [one.backlog for one in shard.run(list_tenants(0))] == [150, 150]
    passes = {shard.execute("ZSCORE", shard.key(f"fair:q{n}:2job~"), "b") for n in range(150)}
    assert {float(one) for one in passes} == {1.25}
