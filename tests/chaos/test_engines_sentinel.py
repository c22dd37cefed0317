"""A master is lost, with or without its newest writes, and its replica takes over."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Client, connect
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.engine.sync_engine import open_engine
from coordq.errors import TaskNotFound
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership
from coordq.work.tasks.calls.enqueue import enqueue, enqueue_many
from tests.chaos.execution_log import ExecutionLog, Producer, wait_for_replica
from tests.lua_keys import lua_key
from tests.replicas import SentinelGroup, cut, is_master
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient, task_request
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration


@pytest.fixture
def sentinel_group(server_binary: Path) -> Iterator[SentinelGroup]:
    """A master to be killed, with a replica and a Sentinel."""
    with SentinelGroup(server_binary) as sentinel_group:
        yield sentinel_group


@pytest.fixture
def client(sentinel_group: SentinelGroup, namespace: str) -> Iterator[Client]:
    """A client that waits for the failover."""
    with connect(sentinel_group.url, namespace=namespace, redis_timeout=60) as client:
        yield client


@pytest.mark.long
def test_a_failover_under_load_loses_nothing_that_a_replica_had(
    sentinel_group: SentinelGroup, client: Client, namespace: str, tmp_path: Path
) -> None:
    """The master is killed while tasks are enqueued, run and end; every client finds the new one.

    Only what no replica had may be lost. That is how asynchronous replication works, and why there
    is `?durability=replicas`.
    """
    log = ExecutionLog(tmp_path)
    with log.fleet(sentinel_group.url, namespace, processes=2) as fleet:
        with Producer(client, log) as producer:
            producer.wait_for(50)
            log.wait_for_runs(50)
            confirmed = set(producer.acknowledged)
            wait_for_replica(sentinel_group.master)

            sentinel_group.fail_over()
            producer.wait_for(50)
        gone = log.check(client, producer.acknowledged, may_be_gone=True)

        assert not confirmed & set(gone)
        assert fleet.running
        assert "whose lease had expired" not in fleet.log(), "a failover costs no lease"


def test_claims_lost_by_a_failover_are_released(
    sentinel_group: SentinelGroup, client: Client, namespace: str, tmp_path: Path
) -> None:
    """Redis does not know the claim: the worker is told, stops, and the task runs again.

    The fence of the new claim is higher than the lost one, though the counter was rolled back.
    """
    gate = tmp_path / "gate"
    with ExecutionLog(tmp_path).fleet(sentinel_group.url, namespace):
        client.queues.pause("default")
        handle = client.tasks.enqueue("gated", {"path": str(gate)})
        wait_for_replica(sentinel_group.master)
        cut(sentinel_group.master)
        client.queues.resume("default")
        wait_until(lambda: started(gate), what="a start that the replica does not know of")

        sentinel_group.fail_over()
        client.queues.resume("default")
        wait_until(lambda: len(started(gate)) == 2, what="the second start")
        gate.touch()

        assert handle.result(timeout=60) == 1, "no attempt was spent"
        (_, _, lost), (_, _, held) = started(gate)
        assert held > lost
        assert handle.describe().crashes == 0


@pytest.mark.long
def test_lost_writes_leave_a_consistent_state(
    sentinel_group: SentinelGroup, client: Client, namespace: str
) -> None:
    """An enqueue, a claim, a finish, a unique key and an election, while no replica copies."""
    shard = ShardClient(client.engine)
    leader_key = lua_key(keys.root(namespace, 0), "leader")
    first = client.engine.run(acquire_leadership(LeaderCandidate("a"))).leader.epoch
    ended, begun = shard.enqueue(), shard.enqueue(unique="kept")
    held = shard.claim(1).claims[0]
    assert held.id == ended
    client.engine.execute(0, "WAIT", 1, 5000)

    cut(sentinel_group.master)
    assert shard.finish_one(held) == "ok"
    lost = shard.claim(1, claimant="w2/1:a").claims[0]
    assert lost.id == begun
    vanished = client.tasks.enqueue("job", unique="free again")
    client.engine.execute(0, "DEL", leader_key)
    forgotten = client.engine.run(acquire_leadership(LeaderCandidate("b"))).leader.epoch
    sentinel_group.fail_over()
    client.engine.execute(0, "DEL", leader_key)

    with pytest.raises(TaskNotFound):
        vanished.describe()
    assert client.tasks.enqueue("job", unique="free again").created
    assert lost.key not in shard.claims_of(), "Redis does not know that claim"
    assert shard.finish_one(lost) == "stale"
    assert shard.finish_one(held) == "ok", (
        "the claim was copied, its finish was not: it is accepted again"
    )
    assert shard.finish_one(held) == "duplicate"
    (again,) = shard.claim(1).claims
    assert again.id == begun
    assert again.fence > lost.fence
    assert [event.kind for event in client.events() if event.subject == ended].count(
        "succeeded"
    ) == 1
    assert (
        first < forgotten < client.engine.run(acquire_leadership(LeaderCandidate("c"))).leader.epoch
    )
    shard.audit()


@pytest.mark.long
def test_clients_leave_a_master_that_hangs(sentinel_group: SentinelGroup, namespace: str) -> None:
    """A frozen master breaks no connection, and still takes itself for the master when it resumes.

    Whatever it is told then is lost, so no client may stay connected to it.
    """
    url = f"{sentinel_group.url}?socket_timeout=1"
    with open_engine(url, namespace=namespace, redis_timeout_s=60) as engine:
        shard = ShardClient(engine)
        shard.enqueue()
        held = shard.claim_only()
        engine.execute(0, "WAIT", 1, 5000)
        sentinel_group.master.pause()
        try:
            wait_until(
                lambda: sentinel_group.current_master()[1] == sentinel_group.replica.port,
                within=120,
            )
            assert shard.heartbeat().held == 1, "the call that hung finds the new master"
        finally:
            sentinel_group.master.resume()

        assert shard.finish_one(held) == "ok"
        with open_engine(url, namespace=namespace, redis_timeout_s=60) as other:
            assert ShardClient(other).finish_one(held) == "duplicate", (
                "who comes new is led there as well"
            )


@pytest.mark.long
def test_replies_of_a_replaced_master_are_ignored(
    sentinel_group: SentinelGroup, namespace: str
) -> None:
    """Open connections to the old master still work for some ten seconds, and its writes are lost.

    Once the Sentinel names another master, the replies of the old one no longer count. So it
    acknowledges nothing.
    """
    with open_engine(sentinel_group.url, namespace=namespace, redis_timeout_s=60) as engine:
        shard = ShardClient(engine)
        first = shard.enqueue()
        engine.execute(0, "WAIT", 1, 5000)
        sentinel_group.master.pause()
        try:
            wait_until(
                lambda: sentinel_group.current_master()[1] == sentinel_group.replica.port,
                within=120,
            )
        finally:
            sentinel_group.master.resume()
        assert is_master(sentinel_group.master), "it still takes itself for the master"

        second = shard.enqueue()
        bulk = engine.run_many([enqueue_many([task_request(), task_request()], on_full="wait")])[0]
        third = asyncio.run(_put_async(sentinel_group.url, namespace))

        ids = {first, second, third, *(receipt.id for receipt in bulk)}
        with open_engine(
            f"redis://127.0.0.1:{sentinel_group.replica.port}", namespace=namespace
        ) as new:
            assert {claim.id for claim in ShardClient(new).claim(10).claims} == ids


async def _put_async(url: str, namespace: str) -> str:
    async with await open_async_engine(url, namespace=namespace, redis_timeout_s=60) as engine:
        return (await engine.run(enqueue(task_request()))).id
