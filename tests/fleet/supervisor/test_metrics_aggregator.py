"""Tests of the leader's metrics aggregator, which publishes rates of queues and workers."""

from __future__ import annotations

import asyncio
import json

import pytest

from coordq import Client
from coordq.engine.async_engine import open_async_engine
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.calls import get_leader_reports, publish_epoch
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services.metrics import MetricsAggregator
from tests.work.shard_client import ShardClient


@pytest.fixture
def shard(client: Client) -> ShardClient:
    """Direct access to the shard of this test."""
    return ShardClient(client.engine)


def aggregate(
    shard: ShardClient, url: str, aggregator: MetricsAggregator, *, epoch: int = 7
) -> float:
    """Run the aggregator once as the leader, and return the pause until its next run."""

    async def once() -> float:
        async with await open_async_engine(url, namespace=shard.engine.namespace) as engine:
            term = LeadershipTerm(engine, name="s", epoch=epoch)
            return await aggregator.run_once(term)

    return asyncio.run(once())


def beat(shard: ShardClient, worker: str, **values: int | list[int]) -> None:
    """Send a heartbeat with these values."""
    info = {"started_ms": 1, "slots": 4, "running": 1, **values}
    shard.heartbeat(worker=worker, info=json.dumps(info).encode())


def test_rates_are_published_after_the_second_run(shard: ShardClient, redis_url: str) -> None:
    """They describe what happened between the two runs."""
    aggregator = MetricsAggregator()
    shard.enqueue()
    beat(shard, "w1", held_ms=100, worked_ms=100)
    assert aggregate(shard, redis_url, aggregator) == 5
    for _ in range(3):
        shard.enqueue(queue="mail")
    shard.finish_one(shard.claim_only())
    beat(shard, "w1", held_ms=1100, worked_ms=850, runs=[0, 0, 0, 7])

    aggregate(shard, redis_url, aggregator)

    rates = shard.run(get_leader_reports("rates"))["rates"]
    assert rates["overhead_percent"] == 25
    assert (rates["busy"], rates["slots"]) == (1, 4)
    assert rates["queues"]["default"]["ended_s"] > 0
    assert rates["queues"]["mail"]["enqueued_s"] > rates["queues"]["default"]["enqueued_s"] == 0
    assert rates["workers"]["w1"]["run_p95_ms"] == 0.008


def test_unreadable_values_are_left_out(shard: ShardClient, redis_url: str) -> None:
    """One bad record harms itself only."""
    shard.audit_at_end = False
    shard.enqueue()
    shard.enqueue(queue="odd")
    shard.execute("HSET", shard.key("queue:odd"), "ready", "many")
    shard.heartbeat(worker="w1", info=b"not json")
    beat(shard, "w2")

    aggregate(shard, redis_url, MetricsAggregator())

    rates = shard.run(get_leader_reports("rates"))["rates"]
    assert (list(rates["queues"]), list(rates["workers"])) == (["default"], ["w2"])


def test_former_leader_publishes_nothing(shard: ShardClient, redis_url: str) -> None:
    """Its figures are older than those of its successor."""
    shard.run(publish_epoch(0, 9))

    with pytest.raises(StaleEpoch):
        aggregate(shard, redis_url, MetricsAggregator(), epoch=8)

    assert shard.run(get_leader_reports("rates")) == {}
