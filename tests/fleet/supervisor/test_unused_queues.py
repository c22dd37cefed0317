"""The janitor removes queues that are empty and unused, and no others."""

from __future__ import annotations

import asyncio

import pytest

import coordq
from coordq import Client
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services.janitor import Janitor
from coordq.fleet.supervisor.settings import SupervisorSettings
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def clean_up(url: str, client: Client, *, unused_ms: int = 0) -> list[str]:
    """Let the janitor look at the queues once. Returns those that are left."""

    async def run() -> None:
        async with coordq.connect_async(url, namespace=client.namespace) as leader:
            term = LeadershipTerm(leader.engine, name="leader", epoch=1)
            await Janitor(SupervisorSettings(), unused_ms).remove_queues(term)

    asyncio.run(run())
    return [queue.name for queue in client.queues.list()]


def use(shard: ShardClient, queue: str, kind: str = "succeeded") -> str:
    """Run one task in a queue."""
    task_id = shard.enqueue(queue=queue)
    shard.finish_one(shard.claim_only(queues=queue), kind)
    return task_id


def test_only_an_unused_queue_is_removed(redis_url: str, client: Client) -> None:
    """With its markers. Tasks, dead letters, settings, weights and workers keep a queue."""
    shard = ShardClient(client.engine)
    for name in ("old", "served", "again"):
        use(shard, name)
    use(shard, "dead", "failed")
    shard.enqueue(queue="ready")
    shard.enqueue(queue="delayed", delay=3600)
    client.queues.pause("paused")
    client.tenants.set_weight("acme", 2, queue="weighted")
    shard.heartbeat(info=b'{"queues":["served"]}')
    before = clean_up(redis_url, client)
    assert clean_up(redis_url, client, unused_ms=3_600_000) == before
    use(shard, "again")

    left = clean_up(redis_url, client)

    assert set(before) - set(left) == {"old"}
    assert set(left) == {"served", "again", "dead", "ready", "delayed", "paused", "weighted"}
    assert not [key for key in shard.keys_of_shard() if ":old" in key]
    assert shard.count_markers(queue="ready") == 1


def test_a_queue_is_removed_once_its_dead_letters_are_gone(redis_url: str, client: Client) -> None:
    """That a task has failed in it does not keep it for ever."""
    shard = ShardClient(client.engine)
    shard.delete(use(shard, "old", "failed"))

    assert [clean_up(redis_url, client) for _ in range(2)] == [["old"], []]


def test_a_requeued_task_brings_its_queue_back(redis_url: str, client: Client) -> None:
    """Its record may be kept longer than the queue."""
    shard = ShardClient(client.engine)
    task_id = use(shard, "old", "cancelled")
    clean_up(redis_url, client)
    assert clean_up(redis_url, client) == []

    assert shard.requeue(task_id) == ["ok"]

    assert [(queue.name, queue.ready) for queue in client.queues.list()] == [("old", 1)]


def test_a_queue_is_removed_from_all_shards_or_none(redis_url: str, namespace: str) -> None:
    """Totals that fell only in part would look like a burst of tasks to Prometheus."""
    with coordq.connect(f"{redis_url}?shards=2", namespace=namespace) as client:
        use(ShardClient(client.engine, 0), "mail")
        waiting = ShardClient(client.engine, 1).enqueue(queue="mail")
        for _ in range(2):
            clean_up(redis_url, client)
        assert client.queues.get("mail").enqueued == 2

        client.tasks.cancel(waiting)
        clean_up(redis_url, client)

        assert clean_up(redis_url, client) == []
