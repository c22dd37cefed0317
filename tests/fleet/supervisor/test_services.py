"""The leader's services, each on its own, without a supervisor process."""

from __future__ import annotations

import asyncio

from coordq import Client, connect_async
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm, ShardService
from coordq.fleet.supervisor.services.due_tasks import IDLE_S, Promoter, Reclaimer
from coordq.fleet.supervisor.services.janitor import Janitor
from coordq.fleet.supervisor.settings import SupervisorSettings
from tests.work.shard_client import ShardClient


def run_round(url: str, client: Client, service: ShardService) -> float:
    """Runs one round of a service on shard 0. Returns the seconds until its next one."""

    async def run() -> float:
        async with connect_async(url, namespace=client.namespace) as leader:
            return await service.run_on_shard(LeadershipTerm(leader.engine, name="a", epoch=1), 0)

    return asyncio.run(run())


def test_only_a_stale_epoch_ends_the_term(redis_url: str, namespace: str) -> None:
    """Any other error is counted, and the service tries again."""
    errors = iter([ValueError("a bug"), StaleEpoch("deposed", epoch=2)])

    class FailingService(LeaderService):
        name = "failing"

        async def run_once(self, term: LeadershipTerm) -> float:
            assert not term.reason
            raise next(errors)

    async def lead(service: LeaderService) -> str:
        async with connect_async(redis_url, namespace=namespace) as leader, asyncio.timeout(60):
            term = LeadershipTerm(leader.engine, name="a", epoch=1)
            service.start(term)
            await term.wait_until_over()
            await service.stop()
            return term.reason

    service = FailingService()

    assert asyncio.run(lead(service)) == "deposed"
    assert service.counts["errors"] == 1


def test_the_promoter_wakes_for_the_next_due_task(redis_url: str, client: Client) -> None:
    """But it does not sleep until a distant one, since an earlier task may be added."""
    promoter = Promoter()
    client.tasks.enqueue("job", delay=3600)
    assert run_round(redis_url, client, promoter) == IDLE_S

    client.tasks.enqueue("job", delay=0.5)

    assert run_round(redis_url, client, promoter) < IDLE_S or promoter.counts["forwarded"]


def test_the_reclaimer_wakes_for_the_next_lease(redis_url: str, client: Client) -> None:
    """But it does not sleep until a distant one, since a shorter lease may be added."""
    shard = ShardClient(client.engine)
    reclaimer = Reclaimer()
    shard.claim_by_id(shard.enqueue(), lease_ms=3_600_000)
    assert run_round(redis_url, client, reclaimer) == IDLE_S

    shard.claim_by_id(shard.enqueue(), lease_ms=500)

    assert run_round(redis_url, client, reclaimer) < IDLE_S or reclaimer.counts["recovered"]


def test_the_janitor_reads_its_retention_as_seconds(redis_url: str, client: Client) -> None:
    """A dead letter of an hour ago outlives a retention of two hours, but not half an hour."""
    shard = ShardClient(client.engine)
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed")
    shard.execute("ZADD", shard.key("dead"), shard.now_ms() - 3_600_000, task_id)
    for retention_s, deleted in [(0, 0), (7200, 0), (1800, 1)]:
        janitor = Janitor(SupervisorSettings(dead_retention_s=retention_s))
        run_round(redis_url, client, janitor)

        assert janitor.counts["dead_letters"] == deleted
