"""The leader's services, each on its own, without a supervisor process."""

from __future__ import annotations

import asyncio

import pytest

from coordq import Client, connect_async
from coordq.engine.call import SMALL_PAGE
from coordq.errors import RedisUnreachable, StaleEpoch
from coordq.fleet.spawner.leader_fallback import LeaderFallback
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm, ShardService
from coordq.fleet.supervisor.services.due_tasks import IDLE_S, Promoter, Reclaimer
from coordq.fleet.supervisor.services.janitor import PAGE_PAUSE_S, Janitor
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.fleet.supervisor.supervisor import services
from tests.waiting import wait_until_async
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

    shard.claim_by_id(shard.enqueue(), claimant="w2/1:a", lease_ms=500)

    assert run_round(redis_url, client, reclaimer) < IDLE_S or reclaimer.counts["recovered"]


@pytest.mark.integration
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


@pytest.mark.parametrize(("amount", "is_page_full"), [(1, False), (SMALL_PAGE + 1, True)])
def test_the_reclaimer_counts_claims_and_goes_on_at_once_after_a_full_page(
    redis_url: str, client: Client, amount: int, *, is_page_full: bool
) -> None:
    """A worker that crashes may have held many."""
    shard = ShardClient(client.engine)
    client.tasks.enqueue_many([("job", {})] * amount)
    shard.expire_leases(*shard.claim_all(amount))
    reclaimer = Reclaimer()

    pause_s = run_round(redis_url, client, reclaimer)

    assert (pause_s == 0) is is_page_full
    assert reclaimer.counts["recovered"] == min(amount, SMALL_PAGE)


async def test_the_first_reason_for_the_end_of_a_term_counts(url: str) -> None:
    """The later ones only follow from it."""
    async with connect_async(url) as client:
        term = LeadershipTerm(client.engine, name="a", epoch=1)

    term.end("deposed")
    term.end("stopped")

    assert term.reason == "deposed"


def test_settings_are_copied_only_with_a_consensus_store() -> None:
    """Without one, Redis has the only settings."""
    names = [
        {service.name for service in services(SupervisorSettings(consensus=store))}
        for store in (None, "etcd://a")
    ]

    assert names[1] - names[0] == {"settings-copier"}


def test_the_janitor_goes_on_soon_after_a_full_page(redis_url: str, client: Client) -> None:
    """Otherwise it would delete only one page of dead letters a minute."""
    shard = ShardClient(client.engine)
    client.tasks.enqueue_many([("job", {})] * SMALL_PAGE)
    for claim in shard.claim_all(SMALL_PAGE):
        shard.finish_one(claim, "failed")
        shard.execute("ZADD", shard.key("dead"), 1, claim.id)
    janitor = Janitor(SupervisorSettings(dead_retention_s=60))

    assert run_round(redis_url, client, janitor) == PAGE_PAUSE_S


async def test_a_service_warns_only_of_the_first_of_its_failures(
    url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may go on failing for as long as Redis is away."""
    monkeypatch.setattr("coordq.fleet.supervisor.leader_service.RETRY_S", 0)

    class FailingService(LeaderService):
        name = "failing"

        async def run_once(self, term: LeadershipTerm) -> float:
            raise ValueError(term.name)

    service = FailingService()
    async with connect_async(url) as client:
        service.start(LeadershipTerm(client.engine, name="a", epoch=1))
        await wait_until_async(lambda: service.counts["errors"] > 1)
        await service.stop()

    assert [record.levelname for record in caplog.records].count("WARNING") == 1


async def test_only_one_service_warns_of_an_outage(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A dozen equal lines would hide what else happens in a failover."""

    class FailingService(LeaderService):
        name = "failing"

        async def run_once(self, term: LeadershipTerm) -> float:
            raise RedisUnreachable(term.name)

    failing = [FailingService(), FailingService()]
    async with connect_async(url) as client:
        term = LeadershipTerm(client.engine, name="a", epoch=1)
        for service in failing:
            service.start(term)
        await wait_until_async(lambda: all(service.counts["errors"] for service in failing))
        for service in failing:
            await service.stop()

    assert [record.levelname for record in caplog.records].count("WARNING") == 1


async def test_a_spawner_takes_no_claims_back_right_after_redis_was_away(
    url: str, client: Client
) -> None:
    """Their workers get time for a heartbeat first. After that it goes on page by page."""
    shard = ShardClient(client.engine)
    client.tasks.enqueue_many([("job", {})] * SMALL_PAGE)
    shard.expire_leases(*shard.claim_all(SMALL_PAGE))
    fallback = LeaderFallback()
    async with connect_async(url) as spawner:
        term = LeadershipTerm(spawner.engine, name="shop", epoch=0)

        shard.execute("HSET", shard.key("outage"), "watched", 1)  # Redis answered long ago
        await fallback.run_on_shard(term, 0)
        assert shard.queue().running == SMALL_PAGE

        shard.execute("DEL", shard.key("reclaim-grace"))
        assert await fallback.run_on_shard(term, 0) == 0
        assert shard.queue().running == 0
