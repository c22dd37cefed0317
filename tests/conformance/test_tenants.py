"""Tenants take turns on every engine, and by the same arithmetic."""

from __future__ import annotations

import pytest

from coordq import connect
from coordq.base.ids import new_id
from coordq.work.tasks.calls.enqueue import enqueue_many
from tests.work.shard_client import ShardClient, task_request, task_requests

pytestmark = pytest.mark.integration

WEIGHTS = {"a": 1.0, "b": 2.5, "c": 0.3}


def expected_order(amount: int) -> list[str]:
    """Stride scheduling: the lowest pass is next; joining and each turn add 1 / weight."""
    passes = {tenant: 1.0 + (tenant != "a") / weight for tenant, weight in WEIGHTS.items()}
    order = []
    for _ in range(amount):
        first = min(passes, key=lambda tenant: (passes[tenant], tenant))
        order.append(first)
        passes[first] += 1 / WEIGHTS[first]
    return order


def test_tenants_take_turns(engine_url: str, namespace: str) -> None:
    """The order is exact, although a pass is stored as text between calls."""
    with connect(engine_url, namespace=namespace) as client:
        shard = ShardClient(client.engine)
        for tenant, weight in WEIGHTS.items():
            client.tenants.set_weight(tenant, weight)
            shard.enqueue_requests(task_requests(30, tenant=tenant))

        order = [claim.spec.tenant for _ in range(9) for claim in shard.claim(3).claims]

        assert order == expected_order(27)
        assert {one.name: one.started for one in client.tenants.list()} == {
            tenant: order.count(tenant) for tenant in WEIGHTS
        }


def test_shards_keep_shares_of_their_own(cluster_url: str, namespace: str) -> None:
    """A weight applies to every shard, and the client shows the sum of their counters."""
    with connect(cluster_url, namespace=namespace) as client:
        client.tenants.set_weight("a", 3)
        shards = range(client.engine.shards)
        for shard in shards:
            for tenant in ("a", "b"):
                made = [task_request(id=new_id(shard), tenant=tenant) for _ in range(8)]
                client.engine.run(enqueue_many(made, on_full="wait"))

        taken = [ShardClient(client.engine, shard).claim(8).claims for shard in shards]

        for claims in taken:
            assert 5 <= [claim.spec.tenant for claim in claims].count("a") <= 7
        view = client.tenants.get("a")
        assert (view.weight, view.started + view.backlog) == (3, 8 * len(shards))
