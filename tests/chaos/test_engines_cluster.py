"""A Cluster loses a primary, or moves a shard's hash slot, while a fleet works on it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordq import Client, connect, connect_async, new_id
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.engine.sync_engine import open_engine
from coordq.errors import RedisUnreachable
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.options.typed import EnqueueOptionsDict
from tests.chaos.execution_log import ExecutionLog, Producer, wait_for_replica
from tests.clusters import Cluster, HashSlotMigration
from tests.waiting import wait_until
from tests.work.shard_client import task_request
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.long


STAYS, MOVED = 0, 1


@pytest.fixture
def url(cluster: Cluster) -> str:
    """Two shards on the run's Cluster: one is moved, the other stays."""
    return f"{cluster.url}?shards=2"


@pytest.fixture
def client(url: str, namespace: str) -> Iterator[Client]:
    """A client with the default timeouts."""
    with connect(url, namespace=namespace) as client:
        yield client


@contextmanager
def moving(cluster: Cluster, namespace: str) -> Iterator[HashSlotMigration]:
    """Moves shard 1's hash slot: half of its keys are sent in the block, the rest afterwards."""
    hash_slot = cluster.hash_slot_of(namespace, MOVED)
    source = cluster.primary_of(hash_slot)
    target = next(node for node in cluster.primaries if node is not source)
    with HashSlotMigration(cluster, hash_slot, target) as move:
        move.send_keys(source.ask("CLUSTER", "COUNTKEYSINSLOT", hash_slot) // 2)
        yield move


def keys_at_target(move: HashSlotMigration) -> set[bytes]:
    """The keys of the hash slot that have arrived."""
    return set(move.target.ask("CLUSTER", "GETKEYSINSLOT", move.hash_slot, 10_000))


# -- a hash slot that moves ----------------------------------------------------------------------


def test_a_fleet_pauses_while_its_hash_slot_moves_and_then_continues(
    cluster: Cluster, client: Client, url: str, namespace: str, tmp_path: Path
) -> None:
    """Nothing is lost, nothing runs twice, and no script sees half a shard.

    The other shard works all the time, and tasks that waited for this one continue.
    """
    log, gate = ExecutionLog(tmp_path), tmp_path / "gate"
    with log.fleet(url, namespace, processes=2) as fleet:
        running = client.tasks.enqueue("gated", {"path": str(gate)}, id=new_id(MOVED))
        wait_until(lambda: started(gate), what="a task that runs through it all")
        with Producer(client, log) as producer:
            log.wait_for_runs(50)

            with moving(cluster, namespace) as move:
                sent = keys_at_target(move)
                gate.touch()  # its outcome has to wait
                with connect(url, namespace=namespace) as other:
                    more = [log.args(1_000_000 + number) for number in range(10)]
                    for args in more:
                        other.tasks.enqueue("record", args, id=new_id(STAYS))
                    wait_until(
                        lambda: all(log.runs_of(args["n"]) for args in more),
                        what="the other shard's work",
                    )
                assert keys_at_target(move) <= sent, "somebody wrote where the shard is not yet"
            producer.wait_for(50)

        assert running.result(timeout=60) == 1
        assert len(started(gate)) == 1
        assert not log.check(client, producer.acknowledged)
        assert len({number for number, _ in log.runs()}) == len(log.runs()), "once each"
        assert "whose lease had expired" not in fleet.log()


def test_blocked_clients_follow_a_hash_slot_that_moves(
    cluster: Cluster, client: Client, url: str, namespace: str, tmp_path: Path
) -> None:
    """Covers workers, a wait for a result, a blocked producer, a bulk enqueue and event tailing."""
    seen: list[str] = []
    follow = threading.Thread(
        target=lambda: seen.extend(e.kind for e in _until(client, "succeeded")), daemon=True
    )
    with ExecutionLog(tmp_path).fleet(url, namespace) as fleet, ThreadPoolExecutor(3) as pool:
        client.queues.set("narrow", max_backlog=1)
        blocker = client.tasks.enqueue("elsewhere", queue="narrow", id=new_id(MOVED))
        gated = client.tasks.enqueue("gated", {"path": str(tmp_path / "gate")}, id=new_id(MOVED))
        wait_until(lambda: started(tmp_path / "gate"), what="the start")
        follow.start()
        result = pool.submit(gated.result, 60)
        more: EnqueueOptionsDict = {"queue": "narrow", "id": new_id(MOVED), "on_full_timeout": 60}
        room = pool.submit(client.tasks.enqueue, "elsewhere", **more)
        wait_until(lambda: _blocked(cluster, namespace) >= 2, what="both to block")

        with moving(cluster, namespace):
            bulk = pool.submit(client.tasks.enqueue_many, [("elsewhere", {})] * 1200, queue="wide")
        (tmp_path / "gate").touch()
        blocker.cancel()

        assert result.result(60) == 1
        assert room.result(60).created
        assert len(bulk.result(60)) == client.queues.get("wide").ready == 1200
        assert client.tasks.run("echo", {"text": "hi"}, id=new_id(MOVED), wait_timeout=60) == "hi"
        follow.join(60)
        assert "succeeded" in seen
        assert fleet.running


def _until(client: Client, kind: str) -> Iterator[Event]:
    for event in client.events(follow=True):
        yield event
        if event.kind == kind:
            return


def _blocked(cluster: Cluster, namespace: str) -> int:
    """How many clients block on the primary of that shard."""
    clients: bytes = cluster.primary_of(cluster.hash_slot_of(namespace, MOVED)).ask(
        "CLIENT", "LIST"
    )
    rows = [row for row in clients.splitlines() if b"name=coordq " in row]
    return sum(b"cmd=blpop" in row for row in rows)


def test_an_async_call_follows_a_hash_slot_that_moves(
    cluster: Cluster, url: str, namespace: str
) -> None:
    """Redis answers ASK, and later MOVED: the client has to follow both."""

    async def run_calls() -> None:
        async with await open_async_engine(url, namespace=namespace, redis_timeout_s=60) as engine:
            first = await engine.run(enqueue(task_request(id=new_id(MOVED))))
            with moving(cluster, namespace):
                waiting = asyncio.create_task(engine.run(enqueue(task_request(id=new_id(MOVED)))))
                done, _ = await asyncio.wait({waiting}, timeout=0.5)
                assert not done
            assert (await waiting).created
            assert first.created

    asyncio.run(run_calls())


def test_a_move_longer_than_the_timeout_is_reported(
    cluster: Cluster, url: str, namespace: str
) -> None:
    """The error says what the call was waiting for."""
    with open_engine(url, namespace=namespace, redis_timeout_s=60) as engine:
        engine.run(enqueue(task_request(id=new_id(MOVED))))
        engine.redis_timeout_s = 2
        with (
            moving(cluster, namespace),
            pytest.raises(RedisUnreachable, match="slot is being moved"),
        ):
            engine.run(enqueue(task_request(id=new_id(MOVED))))
        engine.redis_timeout_s = 60
        assert engine.run(enqueue(task_request(id=new_id(MOVED)))).created
        root = keys.root(namespace, MOVED)
        assert engine.execute(MOVED, "EXISTS", root) == 0, "the root itself is never a key"


# -- a primary that is lost ----------------------------------------------------------------------


def test_a_primary_is_lost_under_load_and_its_replica_takes_over(
    server_binary: Path, namespace: str, tmp_path: Path
) -> None:
    """One shard of three is away for some seconds; what a replica had is still there."""
    log = ExecutionLog(tmp_path)
    with Cluster(server_binary, replicas=True, node_timeout_ms=1000) as cluster:
        url = f"{cluster.url}?shards=3"
        with (
            connect(url, namespace=namespace, redis_timeout=60) as client,
            log.fleet(url, namespace) as fleet,
        ):
            with Producer(client, log) as producer:
                producer.wait_for(50)
                log.wait_for_runs(50)
                hash_slot = cluster.hash_slot_of(namespace)
                lost = cluster.primary_of(hash_slot)
                confirmed = set(producer.acknowledged)
                wait_for_replica(lost)

                lost.kill9()
                assert cluster.primary_of(hash_slot) is not lost
                producer.wait_for(50)
            gone = log.check(client, producer.acknowledged, may_be_gone=True)

            assert not confirmed & set(gone)
            assert "whose lease had expired" not in fleet.log()
            asyncio.run(_run_async(url, namespace))


async def _run_async(url: str, namespace: str) -> None:
    async with connect_async(url, namespace=namespace, redis_timeout=60) as client:
        for shard in range(3):
            assert await client.tasks.run("echo", {"text": "x"}, id=new_id(shard)) == "x"
