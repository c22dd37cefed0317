"""Tests that supervisors stop leading when Redis is unreachable, and return by themselves."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coordq.base import clock
from coordq.base.ids import new_id
from coordq.engine import scripts
from coordq.engine.async_engine import AsyncEngine, open_async_engine
from coordq.engine.sync_engine import open_engine
from coordq.fleet.supervisor.calls import Leader, LeaderCandidate, acquire_leadership
from coordq.fleet.supervisor.leader_election import LeaderElection
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.fleet.supervisor.supervisor import Supervisor
from tests.clusters import Cluster
from tests.fixtures.processes import NewSupervisor
from tests.fleet.supervisor.supervisor_process import SupervisorProcess
from tests.proxy import LossyProxy
from tests.replicas import SentinelGroup
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async
from tests.work.shard_client import ShardClient


def test_leader_steps_down_when_its_lease_cannot_be_renewed(
    proxy: LossyProxy, new_supervisor: NewSupervisor
) -> None:
    """It cannot know who leads now. When it is back, it takes part in the next election."""
    supervisor = new_supervisor(proxy.url, lease_s=1)
    first = supervisor.wait_until_it_leads()

    proxy.refuse()
    supervisor.wait_for("no longer leads: its lease could not be renewed for 1s")
    proxy.accept()

    assert supervisor.wait_until_it_leads(times=2) > first


def test_another_supervisor_leads_while_the_leader_is_cut_off(
    proxy: LossyProxy, new_supervisor: NewSupervisor, redis_url: str
) -> None:
    """The former leader stands by when it is back."""
    far = new_supervisor(proxy.url, lease_s=1)
    near = new_supervisor(redis_url)

    proxy.refuse()
    near.wait_until_it_leads()
    before = far.epochs()
    proxy.accept()

    far.wait_for(f"stand-by: {near.name} leads")
    assert far.epochs() == before


@pytest.mark.long
def test_supervisors_survive_the_loss_of_all_data(
    tmp_path: Path, namespace: str, new_server: Callable[..., Server]
) -> None:
    """The next epoch is higher than the old one."""
    server = new_server()
    with (
        SupervisorProcess(tmp_path, server.url, namespace, lease_s=1) as first,
        SupervisorProcess(tmp_path, server.url, namespace, lease_s=1) as second,
    ):
        old = first.wait_until_it_leads()
        server.kill9()
        first.wait_for("no longer leads")
        server.start()
        later = wait_until(lambda: [*first.epochs()[1:], *second.epochs()])

        assert all(epoch > old for epoch in later)


@pytest.mark.long
def test_leader_steps_down_when_redis_hangs(
    tmp_path: Path, namespace: str, new_server: Callable[..., Server]
) -> None:
    """Connections stay open without an answer, so the leader must watch its own clock."""
    server = new_server()
    with SupervisorProcess(tmp_path, server.url, namespace, lease_s=1) as supervisor:
        first = supervisor.wait_until_it_leads()
        server.pause()
        supervisor.wait_for("no longer leads")
        server.resume()

        assert supervisor.wait_until_it_leads(times=2) > first


@pytest.mark.long
def test_supervisor_ends_without_resigning_when_redis_hangs(
    tmp_path: Path, namespace: str, new_server: Callable[..., Server]
) -> None:
    """The lease expires by itself."""
    server = new_server()
    with SupervisorProcess(tmp_path, server.url, namespace, lease_s=60) as supervisor:
        server.pause()

        assert supervisor.stop() == 0

        assert "could not resign" in supervisor.log()


@pytest.mark.long
def test_supervisor_follows_a_failover_away_from_a_hanging_master(
    tmp_path: Path, namespace: str
) -> None:
    """The old master closes no connection, but Sentinel names a new one."""
    with (
        SentinelGroup() as sentinel_group,
        SupervisorProcess(tmp_path, sentinel_group.url, namespace, lease_s=1) as supervisor,
    ):
        first = supervisor.wait_until_it_leads()
        sentinel_group.master.pause()
        try:
            wait_until(
                lambda: sentinel_group.current_master()[1] == sentinel_group.replica.port,
                within=120,
            )

            assert supervisor.wait_until_it_leads(times=2) > first
        finally:
            sentinel_group.master.resume()


def test_leader_serves_every_shard_of_a_cluster(
    tmp_path: Path, namespace: str, cluster: Cluster
) -> None:
    """Each shard knows the epoch, and expired claims are reclaimed."""
    url = f"{cluster.url}?shards=4"
    with open_engine(url, namespace=namespace) as engine:
        shards = [ShardClient(engine, shard_index) for shard_index in range(4)]
        ids = [shard.enqueue(id=new_id(shard.shard)) for shard in shards]
        for shard in shards:
            shard.expire_leases(shard.claim_only())
        with SupervisorProcess(tmp_path, url, namespace, lease_s=60) as supervisor:
            epoch = supervisor.wait_until_it_leads()

            wait_until(lambda: all(shards[0].state(task_id) == "ready" for task_id in ids))
            wait_until(lambda: [known(shard) for shard in shards] == [epoch] * 4)


def known(shard: ShardClient) -> int:
    """Return the highest epoch that a shard has seen."""
    return int(shard.execute("GET", shard.key("epoch")) or 0)


# -- the election by itself -----------------------------------------------------------------------


@pytest.fixture
def shard(redis_url: str, namespace: str) -> Iterator[ShardClient]:
    """Direct access to the shard of this test."""
    with open_engine(redis_url, namespace=namespace) as engine:
        yield ShardClient(engine)


class TermLog:
    """Records the terms of a leader."""

    def __init__(self) -> None:
        self.begun: list[int] = []
        self.ended: list[int] = []

    async def begin(self, term: LeadershipTerm) -> None:
        self.begun.append(term.epoch)

    async def end(self, term: LeadershipTerm) -> None:
        self.ended.append(term.epoch)


def election(
    engine: AsyncEngine, log: TermLog, name: str = "a", lease_ms: int = 500
) -> LeaderElection:
    """Return an election that does not run yet."""
    return LeaderElection(engine, candidate=LeaderCandidate(name, lease_ms), callbacks=log)


async def two_shards(url: str, namespace: str) -> AsyncEngine:
    """Return an engine with two shards, both on the server at `url`."""
    return await open_async_engine(f"{url}?shards=2", namespace=namespace, redis_timeout_s=0.5)


@pytest.mark.integration
def test_a_short_lease_does_not_make_a_supervisor_look_cut_off(
    redis_url: str, namespace: str
) -> None:
    """A stand-by waits for a lease, and Redis may end that wait 100 ms late."""

    async def silence_s() -> float:
        async with await open_async_engine(redis_url, namespace=namespace) as engine:
            unanswered = election(engine, TermLog(), lease_ms=200)
            await wait_until_async(unanswered.is_cut_off)
            return unanswered.silent_s()

    assert asyncio.run(silence_s()) > 1


@pytest.mark.integration
def test_unreachable_shard_delays_the_start_of_a_term_by_one_lease_at_most(
    redis_url: str, redis_server: Server, namespace: str
) -> None:
    """The shard receives the epoch as soon as it answers."""

    async def lead() -> tuple[list[int], int]:
        away = f"cq:{{{namespace}.1}}:epoch"
        redis_server.ask("RPUSH", away, "unreadable")
        log = TermLog()
        async with await two_shards(redis_url, namespace) as engine:
            running = asyncio.create_task(election(engine, log, lease_ms=2000).run())
            await wait_until_async(lambda: log.begun)
            redis_server.ask("DEL", away)
            await wait_until_async(lambda: redis_server.ask("GET", away))
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        return log.begun, int(redis_server.ask("GET", away))

    epochs, seen = asyncio.run(lead())

    assert seen in epochs


def test_term_does_not_begin_with_an_epoch_that_a_shard_refuses(
    redis_url: str, redis_server: Server, namespace: str
) -> None:
    """After a failover, shard 1 may know an election that shard 0 has lost."""
    ahead = 2 * 10**15 + 7

    async def lead() -> list[int]:
        redis_server.ask("SET", f"cq:{{{namespace}.1}}:epoch", ahead)
        log = TermLog()
        async with await two_shards(redis_url, namespace) as engine:
            running = asyncio.create_task(election(engine, log, lease_ms=60_000).run())
            await wait_until_async(lambda: log.begun)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        return log.begun

    assert asyncio.run(lead()) == [ahead + 1]


@pytest.mark.parametrize("loss", ["reply", "request"])
def test_lost_message_does_not_cause_a_second_election(
    shard: ShardClient, proxy: LossyProxy, loss: str
) -> None:
    """The candidate repeats its request, and leads with the same epoch."""
    campaign = scripts.load("supervisor/acquire_leadership")
    shard.execute("SCRIPT", "LOAD", campaign.source)

    async def lead() -> list[int]:
        log = TermLog()
        async with await open_async_engine(proxy.url, namespace=shard.engine.namespace) as engine:
            drop = proxy.drop_reply if loss == "reply" else proxy.drop_request
            drop(campaign.sha.encode())
            running = asyncio.create_task(election(engine, log, lease_ms=60_000).run())
            await wait_until_async(lambda: log.begun)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        return log.begun

    epochs = asyncio.run(lead())

    assert proxy.dropped == 1
    assert [event.fence for event in shard.events() if event.kind == "leader-elected"] == epochs


@pytest.mark.integration
def test_lost_reply_to_a_renewal_does_not_end_the_term(
    shard: ShardClient, proxy: LossyProxy
) -> None:
    """A lease is renewed several times before it expires."""
    campaign = scripts.load("supervisor/acquire_leadership")

    async def lead() -> TermLog:
        log = TermLog()
        async with await open_async_engine(proxy.url, namespace=shard.engine.namespace) as engine:
            running = asyncio.create_task(election(engine, log, lease_ms=6000).run())
            await wait_until_async(lambda: log.begun)
            proxy.drop_reply(campaign.sha.encode())
            await wait_until_async(lambda: proxy.dropped)
            shard.execute("PEXPIRE", shard.key("leader"), 5000)
            await wait_until_async(lambda: shard.execute("PTTL", shard.key("leader")) > 5000)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        return log

    log = asyncio.run(lead())

    assert len(log.begun) == 1
    assert [event.kind for event in shard.events()] == ["leader-elected"]


def test_term_that_cannot_begin_is_followed_by_another(
    redis_url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The error is logged, and nobody pretends to lead meanwhile."""

    class Failing(TermLog):
        async def begin(self, term: LeadershipTerm) -> None:
            await super().begin(term)
            if len(self.begun) == 1:
                raise ZeroDivisionError

    async def lead() -> TermLog:
        log = Failing()
        async with await open_async_engine(redis_url, namespace=namespace) as engine:
            running = asyncio.create_task(election(engine, log, lease_ms=60_000).run())
            await wait_until_async(lambda: len(log.begun) == 2)
            assert log.ended == log.begun[:1]
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        return log

    log = asyncio.run(lead())

    assert log.begun == sorted(set(log.begun))
    assert "leading failed" in caplog.text


@pytest.mark.integration
def test_terms_never_overlap(redis_url: str, namespace: str) -> None:
    """Five supervisors compete, and each leader is stopped in turn."""

    async def compete() -> list[tuple[str, int]]:
        history: list[tuple[str, int]] = []
        leaders: list[str] = []
        engine = await open_async_engine(redis_url, namespace=namespace)

        class Recorder(TermLog):
            async def begin(self, term: LeadershipTerm) -> None:
                history.append(("begin", term.epoch))
                leaders.append(term.name)

            async def end(self, term: LeadershipTerm) -> None:
                history.append(("end", term.epoch))

        async with engine:
            runs = {
                name: asyncio.create_task(election(engine, Recorder(), name).run())
                for name in "abcde"
            }
            while runs:
                await wait_until_async(lambda: history and history[-1][0] == "begin")
                run = runs.pop(leaders[-1])
                run.cancel()
                await asyncio.gather(run, return_exceptions=True)
        return history

    history = asyncio.run(compete())

    epochs = [epoch for what, epoch in history if what == "begin"]
    assert len(epochs) >= 5
    assert epochs == sorted(set(epochs))
    assert history == [(what, epoch) for epoch in epochs for what in ("begin", "end")]


async def test_a_supervisor_says_once_that_a_store_elects_the_leaders(
    url: str, shard: ShardClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It goes on trying, and is not ready meanwhile. A term of its own is over."""
    monkeypatch.setattr("coordq.fleet.supervisor.leader_election.REFUSAL_REPEATS_S", 3600)
    shard.execute("HSET", shard.key("store-binding"), "id", "s", "url", "etcd://s")
    async with await open_async_engine(url) as engine, await engine.dedicated(0) as connection:
        candidate = election(engine, TermLog(), lease_ms=600_000)
        term = candidate.term = LeadershipTerm(engine, name="a", epoch=1)
        await candidate._campaign(connection)
        candidate.term, candidate.problem = None, ""  # as after a campaign that got further

        await candidate._campaign(connection)

    assert "etcd://s" in term.reason
    assert candidate._candidate_now().info["problem"] == "wrong-consensus-store"
    assert caplog.text.count("cannot lead") == 1


async def test_a_term_ends_when_redis_has_elected_the_same_supervisor_again(
    url: str, shard: ShardClient
) -> None:
    """Another may have led in between, so its services must start anew."""
    async with await open_async_engine(url) as engine, await engine.dedicated(0) as connection:
        candidate = election(engine, TermLog(), lease_ms=600_000)
        term = LeadershipTerm(engine, name="a", epoch=1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("coordq.fleet.supervisor.leader_election.RENEWALS", 600_000)
            async with asyncio.timeout(60):
                await candidate._renew(connection, term, clock.monotonic())

    assert term.reason == f"a was elected with epoch {known(shard)}"


async def test_the_health_of_a_supervisor_says_who_leads(url: str) -> None:
    """A stand-by is ready too, but not one that is refused or hears nothing from Redis."""
    supervisor = Supervisor(SupervisorSettings(lease_s=60), name="a")

    def health() -> tuple[object, ...]:
        return tuple(supervisor._health_status()[key] for key in ("ready", "state", "leader"))

    async with await open_async_engine(url) as engine:
        candidate = supervisor._election = supervisor._new_election(engine)
        assert health() == (True, "stand-by", None)

        candidate.leader = Leader("a", 7, 60_000, 0, {})
        candidate.term = LeadershipTerm(engine, name="a", epoch=7)
        assert health() == (True, "leader", "a")
        assert supervisor._health_status()["epoch"] == 7

        candidate.problem = "wrong-consensus-store"
        assert health() == (False, "leader", "a")
        candidate.problem = ""
        candidate._answered_at -= 3600
        assert health() == (False, "leader", "a")


async def test_a_stand_by_accepts_a_leader_without_settings(
    url: str, shard: ShardClient, caplog: pytest.LogCaptureFixture
) -> None:
    """That may be an older version. A stand-by that ends has nothing to hand over."""
    caplog.set_level("INFO", logger="coordq")
    shard.run(acquire_leadership(LeaderCandidate("old", 600_000)))
    ours = LeaderCandidate("a", 600_000, {"new": 1})
    async with await open_async_engine(url) as engine, await engine.dedicated(0) as connection:
        candidate = LeaderElection(engine, candidate=ours, callbacks=TermLog())

        await candidate._campaign(connection)
        await candidate.resign()

    assert "stand-by: old leads" in caplog.text
    assert "resigned" not in caplog.text


@pytest.mark.integration
async def test_a_term_ends_while_its_renewal_is_still_unanswered(
    proxy: LossyProxy, namespace: str
) -> None:
    """Otherwise this supervisor would go on leading beside the next one."""
    url = f"{proxy.url}?ns={namespace}"
    async with await open_async_engine(url) as engine, await engine.dedicated(0) as connection:
        await connection.run(acquire_leadership(LeaderCandidate("a", 600_000, {}, {})))
        candidate = election(engine, TermLog(), lease_ms=200)
        term = LeadershipTerm(engine, name="a", epoch=1)
        proxy.delay(0.7)

        async with asyncio.timeout(60):
            await candidate._renew(connection, term, clock.monotonic())
        proxy.delay(0)

    assert term.reason.startswith("its lease could not be renewed")
