"""Tests that a supervisor monitors workers: crashes, partitions, outages, and its own absence."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from coordq import AsyncClient, Client, connect, connect_async
from coordq.engine import keys
from coordq.errors import ReadOnly
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.membership.member_list import (
    MemberChange,
    WorkerHealth,
    new_member,
    update_members,
)
from coordq.fleet.supervisor.membership.partition import DetectorState, Partition
from coordq.fleet.supervisor.membership.status import WorkerStatus
from coordq.fleet.supervisor.services.worker_monitor import WorkerMonitor
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.tasks.calls.claim import TaskClaim
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from coordq.work.tasks.calls.heartbeat import reclaim_expired
from coordq.work.tasks.queues.worker_info import WorkerInfo
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient
from tests.work.worker.worker_process import WorkerProcess, started

FAST = {"beat_s": 1.0}
"""A worker that is silent for three of these is dead; a machine may pause for less."""
SHORT = {"lease_s": 1.5}
"""The lease of a supervisor that is to lose its leadership."""


def is_ready(worker: WorkerProcess) -> bool:
    """Return whether the readiness check of a worker succeeds."""
    url = worker.log().split("health at ")[1].split()[0].replace("/healthz", "/readyz")
    try:
        with urlopen(url, timeout=30) as reply:  # noqa: S310 - our own, on loopback
            return bool(reply.status == 200)
    except HTTPError as error:
        error.close()
        return False


def reported(client: Client, *kinds: str) -> list[tuple[str, str, str]]:
    """Return kind, subject and detail of all events of these kinds."""
    return [
        (event.kind, event.subject, event.detail)
        for event in client.events()
        if event.kind in kinds
    ]


def wait_for_event(client: Client, kind: str, *, times: int = 1) -> list[str]:
    """Wait until there are that many events of a kind, and return their details."""
    wait_until(lambda: len(reported(client, kind)) >= times, what=f"the event {kind}")
    return [detail for _, _, detail in reported(client, kind)]


def status_of(client: Client, name: str) -> WorkerStatus:
    """Return the status of the worker whose name begins with `name`."""
    (found,) = [one for one in client.fleet.status().workers if one.name.startswith(f"{name}.")]
    return found


def expired_claim(client: Client) -> TaskClaim:
    """Return a claim that was reclaimed, though its worker may still run it."""
    task_id = client.tasks.enqueue("unknown-to-all", {}).id
    claim = client.tasks.claim(task_id, me="hand/0:a")
    client.engine.execute(0, "ZADD", keys.lease(keys.root(client.namespace, 0)), 1, claim.key)
    client.engine.run(reclaim_expired(0))
    return claim


@pytest.fixture
def new_proxy(redis_server: Server) -> Iterator[Callable[[], LossyProxy]]:
    """Creates proxies to Redis that can be cut off."""
    with ExitStack() as proxies:
        yield lambda: proxies.enter_context(LossyProxy(redis_server.port))


@pytest.mark.long
def test_killed_worker_is_suspect_and_then_dead(
    new_worker: NewWorker, new_supervisor: NewSupervisor, client: Client
) -> None:
    """Parent and children are killed, so none can report it."""
    supervisor = new_supervisor(zone="control")
    new_worker(name="stays", zone="a", **FAST)
    doomed = new_worker(name="dies", zone="a", **FAST)
    wait_for_event(client, "worker-joined", times=2)

    doomed.signal_all(signal.SIGKILL)

    (words,) = wait_for_event(client, "worker-dead")
    assert "declared dead: no heartbeat for" in words
    assert "the other worker of zone a is alive" in words
    supervisor.wait_for(f"worker-dead {status_of(client, 'dies').name}: {words}")
    assert "worker-joined" not in supervisor.log()
    assert [
        kind
        for kind, subject, _ in reported(client, "worker-suspect", "worker-dead")
        if "dies" in subject
    ] == [
        "worker-suspect",
        "worker-dead",
    ]
    assert status_of(client, "dies").health is WorkerHealth.DEAD
    assert status_of(client, "stays").health.reachable
    assert [worker.name.partition(".")[0] for worker in client.workers.list()] == ["stays"]


@pytest.mark.long
def test_suspended_worker_returns_with_a_new_incarnation(
    new_worker: NewWorker, new_supervisor: NewSupervisor, client: Client
) -> None:
    """The reply to its next heartbeat says that it was declared dead."""
    new_supervisor(zone="control")
    new_worker(name="stays", zone="a", **FAST)
    paused = new_worker(name="sleeps", zone="a", concurrency=1, **FAST)
    wait_for_event(client, "worker-joined", times=2)

    paused.signal_all(signal.SIGSTOP)
    wait_for_event(client, "worker-dead")
    paused.signal_all(signal.SIGCONT)

    wait_for_event(client, "worker-rejoined")
    wait_until(lambda: status_of(client, "sleeps").incarnation == 2, what="the new incarnation")
    paused.wait_for("rejoining as incarnation 2")
    assert client.tasks.run("echo", {"text": "still here"}, wait_timeout=60) == "still here"


@pytest.mark.long
def test_partition_is_detected_and_healed(
    new_worker: NewWorker,
    new_supervisor: NewSupervisor,
    new_proxy: Callable[[], LossyProxy],
    client: Client,
) -> None:
    """While most workers are cut off, the others accept no new tasks."""
    proxy = new_proxy()
    new_supervisor(zone="control", on_minority="read-only")
    new_worker(name="here", zone="a", **FAST)
    away = [new_worker(proxy.url, name=f"away{n}", zone="b", **FAST) for n in range(2)]
    wait_for_event(client, "worker-joined", times=3)
    claim = expired_claim(client)

    proxy.refuse()

    (words,) = wait_for_event(client, "partition-detected")
    assert "2 of 2 workers" in words
    wait_for_event(client, "read-only")
    wait_until(
        lambda: client.fleet.status().read_only is not None, what="all shards to be read-only"
    )
    with pytest.raises(ReadOnly, match="1 of 3 known workers can be reached"):
        client.tasks.enqueue("echo", {"text": "refused"})
    forced = client.tasks.enqueue("echo", {"text": "forced"}, force=True)
    assert "The fleet is read-only: its leader" in client.tasks.why(forced.id)
    outcome = TaskOutcome("succeeded", claim.id, claim.fence, b"null")
    assert client.engine.run(finish(0, [outcome])).statuses == ("stale",)

    proxy.accept()

    assert forced.result(timeout=60) == "forced"
    wait_for_event(client, "worker-rejoined", times=2)
    (report,) = wait_for_event(client, "partition-healed")
    assert "2 workers rejoined" in report
    assert "1 late finish refused" in report
    assert "1 task enqueued" in report
    assert [kind for kind, _, _ in reported(client, "read-only", "writable")] == [
        "read-only",
        "writable",
    ]
    assert reported(client, "worker-dead") == []
    for worker in away:
        worker.wait_for("rejoining as incarnation 2")


@pytest.mark.long
def test_outage_of_redis_is_reported_without_suspecting_workers(
    new_server: Callable[..., Server],
    new_worker: NewWorker,
    new_supervisor: NewSupervisor,
    namespace: str,
) -> None:
    """It lasts longer than the leader's lease, so there is also a new election."""
    server = new_server()
    settings = {"zone": "a", "beat_s": 1.5, "health_port": 0}
    workers = [new_worker(server.url, name=f"w{n}", **settings) for n in range(2)]
    supervisor = new_supervisor(server.url, zone="control", **SHORT)
    with connect(server.url, namespace=namespace, redis_timeout=120) as client:
        wait_for_event(client, "worker-joined", times=2)

        server.pause()
        supervisor.wait_for("no longer leads")
        for worker in workers:  # they must be silent for a whole lease, or nothing is reported
            wait_until(lambda worker=worker: not is_ready(worker))  # type: ignore[misc]
        server.resume()
        supervisor.wait_until_it_leads(times=2)

        (words,) = wait_for_event(client, "redis-outage")
        assert "was unreachable for" in words
        wait_until(
            lambda: all(one.silence_ms < 1500 for one in client.fleet.status().workers),
            what="all heartbeats",
        )
        assert (
            reported(
                client, "worker-suspect", "worker-dead", "partition-detected", "leader-isolated"
            )
            == []
        )


@pytest.mark.long
def test_supervisor_that_was_cut_off_suspects_no_worker(
    new_worker: NewWorker,
    new_supervisor: NewSupervisor,
    new_proxy: Callable[[], LossyProxy],
    client: Client,
) -> None:
    """The workers sent heartbeats meanwhile, and the event names the supervisor."""
    proxy = new_proxy()
    supervisor = new_supervisor(proxy.url, zone="control", **SHORT)
    new_worker(name="w", zone="a", **FAST)
    wait_for_event(client, "worker-joined")

    proxy.refuse()
    supervisor.wait_for("no longer leads")
    before = status_of(client, "w").silence_ms
    wait_until(
        lambda: client.fleet.status().now_ms - client.fleet.status().workers[0].silence_ms > before,
        what="a heartbeat meanwhile",
    )
    _wait_ms(client, 5000)
    proxy.accept()

    (words,) = wait_for_event(client, "leader-isolated")
    assert reported(client, "leader-isolated")[0][1] == supervisor.name
    assert "1 of 1 worker sent heartbeats" in words
    assert reported(client, "worker-suspect", "worker-dead", "redis-outage") == []


def _wait_ms(client: Client, ms: int) -> None:
    """Wait until that much time has passed by Redis's clock."""
    since = client.fleet.status().now_ms
    wait_until(lambda: client.fleet.status().now_ms - since >= ms, what=f"{ms} ms")


@pytest.mark.long
def test_new_leader_continues_with_the_known_workers(
    new_worker: NewWorker, new_supervisor: NewSupervisor, client: Client
) -> None:
    """No worker joins twice, and dead workers are still noticed."""
    first = new_supervisor(zone="control", **SHORT)
    doomed = new_worker(name="dies", zone="a", **FAST)
    new_worker(name="stays", zone="a", **FAST)
    wait_for_event(client, "worker-joined", times=2)
    second = new_supervisor(zone="control", **SHORT)

    first.signal_all(signal.SIGKILL)
    second.wait_until_it_leads()
    doomed.signal_all(signal.SIGKILL)

    wait_for_event(client, "worker-dead")
    assert len(reported(client, "worker-joined")) == 2


def test_operator_makes_the_fleet_read_only_and_writable_again(
    new_worker: NewWorker, new_supervisor: NewSupervisor, client: Client, tmp_path: Path
) -> None:
    """Running tasks are finished, and no new one starts meanwhile."""
    gate = tmp_path / "gate"
    new_supervisor(zone="control")
    new_worker(name="w", zone="a", **FAST)
    running = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    assert client.fleet.set_read_only(on=True, reason="moving house", by="ada")
    waiting = client.tasks.enqueue("echo", {"text": "later"}, force=True)
    gate.touch()
    assert running.result(timeout=60) == 1
    assert waiting.describe().state.value == "ready"
    assert client.fleet.set_read_only(on=False, by="ada")

    assert waiting.result(timeout=60) == "later"
    assert [words for _, _, words in reported(client, "read-only", "writable")] == [
        "by ada: moving house",
        "by ada",
    ]


async def rounds(monitor: WorkerMonitor, client: AsyncClient, amount: int = 2) -> None:
    """Let a monitor of this process look at the fleet."""
    for _ in range(amount):
        await monitor.run_once(LeadershipTerm(client.engine, name="a", epoch=1))


@pytest.mark.parametrize(
    ("consensus", "on_minority", "stops"),
    [(None, "auto", True), ("etcd://a", "auto", False), ("etcd://a", "stop", True)],
)
async def test_with_a_consensus_store_the_voters_decide_about_a_minority(
    url: str, shard: ShardClient, consensus: str | None, on_minority: Any, *, stops: bool
) -> None:
    """Unless the operator has chosen otherwise. Here a replica is missing too."""
    shard.run(update_members(1, [], detector_state=DetectorState(replicas=(1,)).dump()))
    monitor = WorkerMonitor(SupervisorSettings(consensus=consensus, on_minority=on_minority))
    async with connect_async(url) as client:
        await client.fleet.set_expected_size(3)

        await rounds(monitor, client)

        assert ((await client.fleet.status()).read_only is not None) is stops


async def test_an_operator_keeps_a_fleet_writable_only_until_it_is_complete(url: str) -> None:
    """After that, the leader protects it again."""
    monitor = WorkerMonitor(SupervisorSettings())
    async with connect_async(url) as client:
        await client.fleet.set_expected_size(3)
        await client.fleet.set_read_only(on=False)
        await rounds(monitor, client)
        assert (await client.fleet.status()).kept_writable

        await client.fleet.set_expected_size(None)
        await rounds(monitor, client)

        assert not (await client.fleet.status()).kept_writable


async def test_the_leader_notices_members_that_another_has_stored(
    url: str, shard: ShardClient
) -> None:
    """A member that has long been dead is then forgotten."""
    monitor = WorkerMonitor(SupervisorSettings())
    member = new_member("w", WorkerInfo(), now_ms=1, last_beat_ms=1)
    async with connect_async(url) as client:
        await rounds(monitor, client, 1)
        shard.run(
            update_members(1, [MemberChange("add", replace(member, health=WorkerHealth.DEAD))])
        )

        await rounds(monitor, client)

        assert (await client.fleet.status()).workers == ()


async def test_the_report_of_a_healed_partition_counts_the_refused_finishes(
    url: str, client: Client, shard: ShardClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are found among all pages of events since the cut."""
    monkeypatch.setattr("coordq.fleet.supervisor.services.worker_monitor.PAGE", 2)
    shard.finish_one(expired_claim(client))
    healed = DetectorState({"b": Partition("b", 1, set(), {"w": 0}, {"w": 1}, returned_ms=2)})
    shard.run(update_members(1, [], detector_state=healed.dump()))

    async with connect_async(url) as leader:
        await rounds(WorkerMonitor(SupervisorSettings()), leader)

    ((_, zone, report),) = reported(client, "partition-healed")
    assert (zone, report.rpartition("and ")[2]) == ("b", "1 late finish refused")
